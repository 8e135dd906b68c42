"""Which facts' bytes are kept below a horizon, and which blobs go: from facts alone."""

from __future__ import annotations

import asyncio

import pytest

from decodiloco.store.keys import blobs_named_by
from decodiloco.store.memory import MemoryStore
from decodiloco.store.policies import DELETABLE_KINDS
from decodiloco.store.retention import (
    PositionedBlobEvent,
    RetainedVersions,
    deletable_blobs,
    has_deletable_blobs,
    positions_kept,
)
from decodiloco.store.sweep import delete_blobs, read_blob_events
from streams.errors import ChainBroken
from streams.events import EVENTS, CheckpointStored, DeltaOffered, FragmentMerged, SnapshotStored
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

FACTS = [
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


def test_only_deltas_versions_checkpoints_and_snapshots_may_ever_go() -> None:
    naming = {type(event) for event in one_of_each() if has_deletable_blobs(event)}
    assert naming == {DeltaOffered, FragmentMerged, CheckpointStored, SnapshotStored}
    assert naming < set(EVENTS)


def test_open_offers_versions_in_use_and_newest_checkpoints_are_kept() -> None:
    needs = RetainedVersions(open_offers=(3,), at_horizon=(2, 1), newest=(2, 1))
    assert positions_kept(FACTS, 10, needs) == (3, 5, 7, 8, 9, 10)


def test_the_version_at_the_horizon_is_kept_however_old_it_is_by_now() -> None:
    needs = RetainedVersions(open_offers=(), at_horizon=(1, 1), newest=(9, 9))
    assert positions_kept(FACTS, 8, needs) == (5, 7, 8)


def test_above_the_horizon_nothing_is_counted() -> None:
    needs = RetainedVersions(open_offers=(2, 3), at_horizon=(0, 0), newest=(0, 0))
    assert positions_kept(FACTS, 1, needs) == ()


def test_what_is_kept_and_what_stands_above_does_not_go() -> None:
    gone = dict(deletable_blobs(RUN, FACTS, 8, (3, 5)))
    assert list(gone) == sorted(gone)
    stay = [each for each in FACTS if each.position > 8 or each.position in (3, 5)]
    go = [each for each in FACTS if each not in stay]
    assert gone == {key: one for each in go for key, one in blobs_named_by(RUN, each.event)}


def test_a_blob_that_is_named_again_stays() -> None:
    again = offered("a", fragment=0, learner_step=3, round=9)
    assert blobs_named_by(RUN, again) == blobs_named_by(RUN, FACTS[0].event)
    for position in (20, 9):
        facts = [*FACTS, PositionedBlobEvent(position, again)]
        kept = () if position > 10 else (position,)
        gone = dict(deletable_blobs(RUN, facts, 10, kept))
        assert blobs_named_by(RUN, again)[0][0] not in gone


def test_the_facts_to_sweep_are_those_kept_before_and_those_behind() -> None:
    tape = MemoryTape(RUN)
    events = [opened(), *(each.event for each in FACTS)]
    asyncio.run(tape.append(tape_of(events)))

    found = asyncio.run(read_blob_events(tape, (2, 4), after=6, last=9))

    assert found == [each for each in FACTS if each.position in (2, 4, 7, 8, 9)]
    assert asyncio.run(read_blob_events(tape, (1,), after=3, last=3)) == []


def test_a_kept_fact_that_is_not_there_is_never_taken_for_one_that_may_go() -> None:
    tape = MemoryTape(RUN)
    asyncio.run(tape.append(tape_of([opened(), *(each.event for each in FACTS[:3])])))
    for kept, last in (((2, 9), 3), ((2,), 9)):
        with pytest.raises(ChainBroken, match="has lost acknowledged records"):
            asyncio.run(read_blob_events(tape, kept, after=3, last=last))


def test_whatever_goes_lies_where_a_syncer_may_delete_and_never_in_the_archive() -> None:
    facts = [PositionedBlobEvent(2, event) for event in one_of_each() if has_deletable_blobs(event)]
    kinds = {key.split("/")[1] for key, _ in deletable_blobs(RUN, facts, 2, ())}
    assert kinds == set(DELETABLE_KINDS) and not kinds & {"archive", "opening"}


def test_a_sweep_may_be_broken_off_and_made_again() -> None:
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


def test_a_manifest_says_how_many_bytes_go() -> None:
    gone = deletable_blobs(
        RUN, [PositionedBlobEvent(2, offered("a", manifest=manifest("d", 77)))], 5, ()
    )
    assert [one.bytes for _, one in gone] == [77]
