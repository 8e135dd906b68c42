"""For any events, retention deletes no blob that a retained event references."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from decodiloco.store.keys import blobs_named_by
from decodiloco.store.run.retention import (
    PositionedBlobEvent,
    RetainedVersions,
    deletable_blobs,
    positions_kept,
)
from tests.support.builders import RUN, checkpointed, merged, offered, snapshot_stored

FRAGMENTS = 2
LEARNERS = st.sampled_from("ab")
EVENTS = st.one_of(
    st.builds(
        lambda learner, fragment, step: offered(learner, fragment=fragment, learner_step=step),
        LEARNERS,
        st.integers(0, FRAGMENTS - 1),
        st.integers(1, 4),
    ),
    st.builds(
        lambda fragment, version: merged(fragment=fragment, version=version, round=version),
        st.integers(0, FRAGMENTS - 1),
        st.integers(1, 5),
    ),
    st.builds(
        lambda learner, step: checkpointed(learner, learner_step=step), LEARNERS, st.integers(1, 4)
    ),
    st.builds(snapshot_stored, st.integers(1, 6)),
)
HISTORIES = st.lists(EVENTS, max_size=25).map(
    lambda events: [PositionedBlobEvent(at, event) for at, event in enumerate(events, 2)]
)
POSITIONS = st.integers(0, 30)


@given(HISTORIES, POSITIONS, st.frozensets(POSITIONS))
def test_no_blob_of_a_retained_event_is_deleted(events, horizon, kept):
    deleted = dict(deletable_blobs(RUN, events, horizon, kept))
    for position, event in events:
        for key, _ in blobs_named_by(RUN, event):
            if position > horizon or position in kept:
                assert key not in deleted
    names = {key for _, event in events for key, _ in blobs_named_by(RUN, event)}
    assert set(deleted) <= names


@given(HISTORIES, POSITIONS, POSITIONS, st.frozensets(POSITIONS))
def test_two_sweeps_delete_the_same_as_one_to_the_later_horizon(events, horizon, other, offers):
    """The second sweep must also consider what the first one kept."""
    first, second = sorted((horizon, other))
    needs = RetainedVersions(offers, (1, 2), (3, 4))
    kept_before = positions_kept(events, first, needs)
    left = [each for each in events if each.position > first or each.position in kept_before]
    kept = positions_kept(left, second, needs)
    deleted = {
        *dict(deletable_blobs(RUN, events, first, kept_before)),
        *dict(deletable_blobs(RUN, left, second, kept)),
    }
    assert deleted == set(dict(deletable_blobs(RUN, events, second, kept)))


@given(HISTORIES, POSITIONS, st.frozensets(POSITIONS))
def test_kept_positions_are_sorted_unique_and_below_the_horizon(events, horizon, offers):
    kept = positions_kept(events, horizon, RetainedVersions(offers, (1, 2), (3, 4)))
    assert kept == tuple(sorted(set(kept)))
    assert all(position <= horizon for position in kept)
    assert positions_kept(events, horizon, RetainedVersions(offers, (1, 2), (3, 4))) == kept
