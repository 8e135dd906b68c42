"""Which blobs below a horizon are kept, and which are deleted."""

import asyncio

import pytest

from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.run.named_blobs import blobs_named_by
from decodiloco.store.run.policies import DELETABLE_KINDS
from decodiloco.store.run.retention import (
    PositionedBlobEvent,
    RetainedVersions,
    has_deletable_blobs,
    positions_kept,
)
from decodiloco.store.run.sweep import delete_blobs, read_blob_events
from streams.errors import ChainBroken
from streams.events import (
    EVENTS,
    BuffersStored,
    CheckpointStored,
    DeltaOffered,
    DeltaRefused,
    FragmentMerged,
    HorizonRaised,
    SnapshotStored,
)
from streams.memory import MemoryTape
from tests.support.builders import (
    RUN,
    checkpointed,
    manifest,
    merged,
    offered,
    one_of_each,
    opened,
    snapshot_stored,
    tape_of,
)
from tests.support.inventories import inventory_of

ENTRIES = [
    PositionedBlobEvent(2, offered("a", fragment=0, learner_step=3)),
    PositionedBlobEvent(3, offered("b", fragment=0, learner_step=3)),
    PositionedBlobEvent(4, checkpointed("a", learner_step=3)),
    PositionedBlobEvent(5, merged(fragment=0, version=1, round=1)),
    PositionedBlobEvent(6, snapshot_stored(5)),
    PositionedBlobEvent(7, checkpointed("a", learner_step=6)),
    PositionedBlobEvent(8, merged(fragment=1, version=1, round=2)),
    PositionedBlobEvent(9, merged(fragment=0, version=2, round=3)),
    PositionedBlobEvent(10, checkpointed("b", learner_step=6)),
    PositionedBlobEvent(11, checkpointed("a", learner_step=9)),
]


def released(entries, horizon, kept):
    raised = HorizonRaised(position=horizon, snapshot=manifest("snapshot"), kept=kept)
    return inventory_of(RUN, [*sorted(dict(entries).items()), (1000, raised)]).released_keys()


def test_only_deltas_versions_checkpoints_snapshots_and_statistics_are_deletable():
    kinds = {type(event) for event in one_of_each() if has_deletable_blobs(event)}
    stored = {CheckpointStored, SnapshotStored, BuffersStored}
    assert kinds == {DeltaOffered, DeltaRefused, FragmentMerged, *stored}
    assert kinds < set(EVENTS)


def test_open_offers_versions_in_use_and_newest_checkpoints_are_kept():
    needs = RetainedVersions(open_offers=(3,), at_horizon=(2, 1), newest=(2, 1))
    assert positions_kept(ENTRIES, 10, needs) == (3, 5, 7, 8, 9, 10)


def test_the_version_at_the_horizon_is_kept_however_old_it_is_by_now():
    needs = RetainedVersions(open_offers=(), at_horizon=(1, 1), newest=(9, 9))
    assert positions_kept(ENTRIES, 8, needs) == (5, 7, 8)


def test_above_the_horizon_nothing_is_counted():
    needs = RetainedVersions(open_offers=(2, 3), at_horizon=(0, 0), newest=(0, 0))
    assert positions_kept(ENTRIES, 1, needs) == ()


def test_kept_events_and_those_above_the_horizon_are_not_deleted():
    deleted = released(ENTRIES, 8, (3, 5))
    assert list(deleted) == sorted(deleted)
    retained = [entry for entry in ENTRIES if entry.position > 8 or entry.position in (3, 5)]
    expired = [entry for entry in ENTRIES if entry not in retained]
    assert {*deleted} == {key for entry in expired for key, _ in blobs_named_by(RUN, entry.event)}


def test_a_blob_shared_with_a_retained_event_stays():
    again = offered("a", fragment=0, learner_step=3, round=9)
    assert blobs_named_by(RUN, again) == blobs_named_by(RUN, ENTRIES[0].event)
    for position in (20, 9):
        entries = [*ENTRIES, PositionedBlobEvent(position, again)]
        kept = () if position > 10 else (position,)
        deleted = released(entries, 10, kept)
        assert blobs_named_by(RUN, again)[0][0] not in deleted


def test_a_sweep_reads_previously_kept_events_and_the_new_range():
    tape = MemoryTape(RUN)
    events = [opened(), *(entry.event for entry in ENTRIES)]
    asyncio.run(tape.append(tape_of(events)))

    found = asyncio.run(read_blob_events(tape, (2, 4), after=6, last=9))

    assert found == [entry for entry in ENTRIES if entry.position in (2, 4, 7, 8, 9)]
    assert asyncio.run(read_blob_events(tape, (1,), after=3, last=3)) == []


def test_an_event_missing_from_the_tape_stops_the_sweep(monkeypatch):
    monkeypatch.setattr("streams.tape.END_CHECK_PAUSE_SECONDS", 0.0)
    tape = MemoryTape(RUN)
    asyncio.run(tape.append(tape_of([opened(), *(entry.event for entry in ENTRIES[:3])])))
    for kept, last in (((2, 9), 3), ((2,), 9)):
        with pytest.raises(ChainBroken, match="has lost acknowledged records"):
            asyncio.run(read_blob_events(tape, kept, after=3, last=last))


def test_deletable_blobs_match_the_syncer_policy_and_exclude_the_archive():
    entries = enumerate(filter(has_deletable_blobs, one_of_each()), 2)
    kinds = {key.split("/")[1] for key in released(entries, 100, ())}
    assert kinds == set(DELETABLE_KINDS) and not kinds & {"archive", "opening"}


def test_an_interrupted_sweep_can_be_repeated():
    store = MemoryStore("sweep")
    keys = [f"{RUN}/delta/a/3/f0-{number}" for number in range(4)]
    for key in keys:
        store.put(key, [b"bytes"])
    turns: list[None] = [None] * 2

    with pytest.raises(IndexError):
        delete_blobs(store, keys, turns.pop)

    assert [store.size(key) for key in keys] == [None, None, 5, 5]
    delete_blobs(store, keys, lambda: None)
    assert store.keys(f"{RUN}/") == []
