"""Which blobs below a horizon are kept, and which are deleted."""

import asyncio
from dataclasses import replace

import pytest

from decodiloco.config import RetentionConfig
from decodiloco.connect.backends import Backends
from decodiloco.protocol.horizon import HistoryEvent
from decodiloco.retention.jobs import RetentionJobs
from decodiloco.retention.plan import plan_horizon, positions_in_use
from decodiloco.retention.states import find_best
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.blobs import delete_all
from decodiloco.store.run.named_blobs import blobs_named_by
from decodiloco.store.run.policies import DELETABLE_KINDS
from streams.errors import ChainBroken
from streams.events import (
    EVENTS,
    BuffersStored,
    CheckpointStored,
    DeltaOffered,
    FragmentMerged,
    HorizonRaised,
    SnapshotStored,
    VersionStored,
)
from streams.memory import MemoryHeartbeats, MemoryTape
from tests.support.builders import (
    RUN,
    checkpointed,
    digest,
    evaluated,
    manifest,
    merged,
    offered,
    one_of_each,
    opened,
    snapshot_stored,
    tape_of,
)
from tests.support.inventories import inventory_of
from tests.support.syncer_driver import SyncerDriver

ENTRIES = [
    (2, offered("a", fragment=0, learner_step=3)),
    (3, offered("b", fragment=0, learner_step=3)),
    (4, checkpointed("a", learner_step=3)),
    (5, merged(fragment=0, version=1, round=1)),
    (6, snapshot_stored(5)),
    (7, checkpointed("a", learner_step=6)),
    (8, merged(fragment=1, version=1, round=2)),
    (9, merged(fragment=0, version=2, round=3)),
    (10, checkpointed("b", learner_step=6)),
    (11, checkpointed("a", learner_step=9)),
]


def released(entries, horizon, kept):
    raised = HorizonRaised(position=horizon, snapshot=manifest("snapshot"), kept=kept)
    return inventory_of(RUN, [*sorted(dict(entries).items()), (1000, raised)]).released().keys


def test_only_deltas_versions_checkpoints_snapshots_and_statistics_are_deletable():
    kinds = {type(event) for event in one_of_each() if isinstance(event, HistoryEvent)}
    stored = {CheckpointStored, SnapshotStored, BuffersStored}
    assert kinds == {DeltaOffered, VersionStored, FragmentMerged, *stored}
    assert kinds < set(EVENTS)


def test_open_offers_versions_in_use_and_newest_checkpoints_are_kept():
    assert positions_in_use(inventory_of(RUN, ENTRIES), 10, (3,)) == {3, 5, 7, 8, 9, 10}


def test_the_version_at_the_horizon_is_kept_however_old_it_is_by_now():
    later = [merged(round=x, fragment=x % 2, version=x) for x in range(4, 10)]
    inventory = inventory_of(RUN, [*ENTRIES, *enumerate(later, 12)])
    assert positions_in_use(inventory, 8, ()) == {5, 7, 8}


def test_above_the_horizon_nothing_is_counted():
    assert positions_in_use(inventory_of(RUN, ENTRIES), 1, (2, 3)) == set()


def test_the_best_is_the_earliest_lowest_loss_on_the_data_that_came_last():
    easy = evaluated(0.1, step=1, dataset_digest=digest("easy"))
    late, best, next_best = evaluated(2.0, step=4), evaluated(2.0, step=2), evaluated(3.0, step=3)

    assert find_best([easy, late, best, next_best], lambda _: True) == (best, best)
    assert find_best([easy, best, next_best], lambda step: step != 2) == (best, next_best)
    assert find_best([best, easy], lambda _: False) == (easy, None)
    assert find_best([], lambda _: True) == (None, None)


def test_once_the_best_state_is_gone_the_next_best_is_kept():
    """Merge N is at position N + 1, and there is room for one older state."""
    merges = [merged(x, 0, x + 1, parameters=manifest(f"{x}", 900_000)) for x in range(9)]
    first = HorizonRaised(position=4, snapshot=manifest("snapshot"), kept=(4,))
    events = *merges, first, evaluated(1.0, step=1), evaluated(2.0, step=5)
    inventory = inventory_of(RUN, enumerate(events, 2))

    assert plan_horizon(inventory, 10, (), RetentionConfig(states_mb=1), 1, 9) == (6, 9, 10)


def test_kept_events_and_those_above_the_horizon_are_not_deleted():
    deleted = released(ENTRIES, 8, (3, 5))
    assert list(deleted) == sorted(deleted)
    expired = [event for position, event in ENTRIES if position <= 8 and position not in (3, 5)]
    assert {*deleted} == {key for event in expired for key, _ in blobs_named_by(RUN, event)}


def test_a_blob_shared_with_a_retained_event_stays():
    again = offered("a", fragment=0, learner_step=3, round=9)
    assert blobs_named_by(RUN, again) == blobs_named_by(RUN, ENTRIES[0][1])
    for position in (20, 9):
        entries = [*ENTRIES, (position, again)]
        kept = () if position > 10 else (position,)
        deleted = released(entries, 10, kept)
        assert blobs_named_by(RUN, again)[0][0] not in deleted


def test_an_event_missing_from_the_tape_stops_retention(monkeypatch):
    monkeypatch.setattr("streams.tape.END_CHECK_PAUSE_SECONDS", 0.0)
    tape = MemoryTape(RUN)
    asyncio.run(tape.append(tape_of([opened(), *(event for _, event in ENTRIES[:3])])))
    jobs = RetentionJobs(Backends(tape, {}, MemoryHeartbeats(RUN), MemoryStore("short")))

    with pytest.raises(ChainBroken, match="has lost acknowledged records"):
        asyncio.run(jobs.inventory_at(replace(SyncerDriver().state, position=9)))


def test_deletable_blobs_match_the_syncer_policy_and_exclude_the_archive():
    entries = enumerate([event for event in one_of_each() if isinstance(event, HistoryEvent)], 2)
    kinds = {key.split("/")[1] for key in released(entries, 100, ())}
    assert kinds == set(DELETABLE_KINDS) and not kinds & {"archive", "opening"}


def test_an_interrupted_sweep_can_be_repeated():
    store = MemoryStore("sweep")
    keys = [f"{RUN}/delta/a/3/f0-{number}" for number in range(4)]
    for key in keys:
        store.put(key, [b"bytes"])
    turns: list[None] = [None] * 2

    with pytest.raises(IndexError):
        delete_all(store, keys, turns.pop)

    assert [store.size(key) for key in keys] == [None, None, 5, 5]
    delete_all(store, keys, lambda: None)
    assert store.keys(f"{RUN}/") == []
