"""For any events, retention deletes no blob that a retained event references."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from decodiloco.config import RetentionConfig
from decodiloco.retention.inventory import Inventory
from decodiloco.retention.plan import plan_horizon, positions_in_use
from decodiloco.store.run.named_blobs import blobs_named_by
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
from tests.support.inventories import inventory_of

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
    return list(enumerate(once, 2))


HISTORIES = st.lists(EVENTS, max_size=25).map(positioned)
POSITIONS = st.integers(1, 30)


def released_by(events, *horizons):
    """The keys that the sweeps delete; a horizon is its position and those that it keeps."""
    history = [opened(), *(event for _, event in events)]
    for position, kept in horizons:
        history += [horizon_raised(position, *sorted(at for at in kept if at <= position)), swept()]
    inventory = Inventory(RUN)
    released = set()
    for envelope in tape_of(history):
        inventory.add(envelope)
        released.update(inventory.released().keys)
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
    kept_before = positions_in_use(inventory_of(RUN, events), first, offers)
    left = [(at, event) for at, event in events if at > first or at in kept_before]
    kept = positions_in_use(inventory_of(RUN, left), second, offers)
    deleted = released_by(events, (first, kept_before), (second, kept))
    assert deleted == released_by(events, (second, kept))


@given(HISTORIES, POSITIONS, st.frozensets(POSITIONS))
def test_kept_positions_are_sorted_unique_and_below_the_horizon(events, horizon, offers):
    plan = inventory_of(RUN, events), horizon, offers, RetentionConfig(), FRAGMENTS, 100
    kept = plan_horizon(*plan)
    assert kept == tuple(sorted(set(kept)))
    assert all(position <= horizon for position in kept)
    assert plan_horizon(*plan) == kept
