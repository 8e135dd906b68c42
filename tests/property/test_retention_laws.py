"""For any events, retention deletes no blob that a retained event references."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from decodiloco.store.run.inventory import Inventory
from decodiloco.store.run.named_blobs import blobs_named_by
from decodiloco.store.run.retention import (
    PositionedBlobEvent,
    RetainedVersions,
    positions_kept,
)
from tests.support.builders import (
    RUN,
    checkpointed,
    horizon_raised,
    merged,
    offered,
    opened,
    snapshot_stored,
    swept,
    tape_of,
)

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


def positioned(events):
    """Any blob may be named again, but a version is merged once."""
    once = []
    for event in events:
        if event.kind != "fragment_merged" or event not in once:
            once.append(event)
    return [PositionedBlobEvent(at, event) for at, event in enumerate(once, 2)]


HISTORIES = st.lists(EVENTS, max_size=25).map(positioned)
POSITIONS = st.integers(1, 30)


def released_by(events, *horizons):
    """The keys that the sweeps delete; a horizon is its position and those that it keeps."""
    history = [opened(), *(each.event for each in events)]
    for position, kept in horizons:
        history += [horizon_raised(position, *sorted(at for at in kept if at <= position)), swept()]
    inventory = Inventory(RUN)
    released = set()
    for envelope in tape_of(history):
        inventory.add(envelope)
        released.update(inventory.released_keys())
    return released


@given(HISTORIES, POSITIONS, st.frozensets(POSITIONS))
def test_a_horizon_releases_the_blobs_that_no_retained_event_names(events, horizon, kept):
    named = [(at, key) for at, event in events for key, _ in blobs_named_by(RUN, event)]
    retained = {key for at, key in named if at > horizon or at in kept}
    assert released_by(events, (horizon, kept)) == {key for _, key in named} - retained


@given(HISTORIES, POSITIONS, POSITIONS, st.frozensets(POSITIONS))
def test_two_sweeps_delete_the_same_as_one_to_the_later_horizon(events, horizon, other, offers):
    """The second sweep must also consider what the first one kept."""
    first, second = sorted((horizon, other))
    needs = RetainedVersions(offers, (1, 2), (3, 4))
    kept_before = positions_kept(events, first, needs)
    left = [each for each in events if each.position > first or each.position in kept_before]
    kept = positions_kept(left, second, needs)
    deleted = released_by(events, (first, kept_before), (second, kept))
    assert deleted == released_by(events, (second, kept))


@given(HISTORIES, POSITIONS, st.frozensets(POSITIONS))
def test_kept_positions_are_sorted_unique_and_below_the_horizon(events, horizon, offers):
    kept = positions_kept(events, horizon, RetainedVersions(offers, (1, 2), (3, 4)))
    assert kept == tuple(sorted(set(kept)))
    assert all(position <= horizon for position in kept)
    assert positions_kept(events, horizon, RetainedVersions(offers, (1, 2), (3, 4))) == kept
