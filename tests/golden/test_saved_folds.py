"""A learner or a leader that continues from its snapshot knows what the whole tape would give."""

import asyncio
from dataclasses import replace

import pytest

from decodiloco.connect.backends import Backends
from decodiloco.learner.disk import Disk
from decodiloco.learner.machine.fold import begin, fold
from decodiloco.learner.tape_state import TapeState
from decodiloco.process.host import REAL_HOST
from decodiloco.protocol import machine
from decodiloco.retention.jobs import RetentionJobs
from decodiloco.store.backends.memory import MemoryStore
from replay.state.rebuild import opening_event, read_opening
from replay.tape.source import find_source
from streams.events import LearnerJoined
from streams.memory import MemoryHeartbeats, MemoryTape
from tests.golden.test_tapes import golden
from tests.support.forged_tapes import flip_byte
from tests.support.saved_folds import WatchedTape, saved_positions

__all__ = ["golden"]
RESTARTS = 12
UNSAVED = 10


@pytest.fixture(autouse=True)
def short_tapes_are_saved(monkeypatch):
    monkeypatch.setattr("decodiloco.connect.tape_cache.UNSAVED_EVENTS_MIN", UNSAVED)
    monkeypatch.setattr("decodiloco.connect.tape_cache.EVENT_BYTES", 10**9)


@pytest.fixture(scope="module")
def run(golden):
    """The records and the opening of a golden tape."""
    source = find_source(golden[0])
    records = list(source.envelopes())
    opened = opening_event(records[0], source)
    return records, read_opening(source.open_store(opened), opened)


def stretches(records):
    size = len(records) // RESTARTS + 1
    return [records[start : start + size] for start in range(0, len(records), size)]


def contents(inventory):
    """In order, since the plan of a horizon goes by it."""
    fields = vars(inventory) | {"states": vars(inventory.states)}
    return {name: [*each.items()] if type(each) is dict else each for name, each in fields.items()}


def test_a_learner_that_restarts_from_snapshots_has_the_state_of_the_whole_tape(run, tmp_path):
    records, opening = run
    learner = next(x.event.learner for x in records if isinstance(x.event, LearnerJoined))
    first = begin(opening, learner)
    disk = Disk(MemoryStore("disk"), REAL_HOST.logger("learner"))

    async def restart_after_each_stretch():
        tape = MemoryTape(opening.run.name)
        whole = first
        for stretch in (*stretches(records), []):
            resumed = TapeState(first, disk, tmp_path, REAL_HOST)
            assert await resumed.resume(tape) == whole
            for envelope in stretch:
                await tape.append([envelope])
                resumed.add(envelope)
                whole = fold(whole, envelope)
            await resumed.save()

    asyncio.run(restart_after_each_stretch())

    assert saved_positions(tmp_path) == [len(records)]


def test_the_snapshot_of_another_learner_is_not_used(run, tmp_path):
    records, opening = run
    disk = Disk(MemoryStore("disk"), REAL_HOST.logger("learner"))
    own, other = (TapeState(begin(opening, name), disk, tmp_path, REAL_HOST) for name in "xy")

    async def resume():
        tape = MemoryTape(opening.run.name)
        await tape.append(records[:1])
        other.add(records[0])
        await other.save()
        return await own.resume(tape)

    assert asyncio.run(resume()).position == 0


def test_leaders_that_continue_from_snapshots_have_the_inventory_of_the_whole_tape(run, tmp_path):
    records, opening = run
    name = opening.run.name
    tape = MemoryTape(name)
    plain = Backends(tape, {}, MemoryHeartbeats(name), MemoryStore("unused"))
    watched = WatchedTape(tape)
    cached = replace(plain, tape=watched, cache_folder=tmp_path)

    async def lead_for_each_stretch():
        state = machine.initial_state(opening)
        for stretch in stretches(records):
            watched.read_after.clear()
            for envelope in stretch:
                await tape.append([envelope])
                state = machine.fold(state, envelope)
            resumed = await RetentionJobs(cached).inventory_at(state)
            assert contents(resumed) == contents(await RetentionJobs(plain).inventory_at(state))
            if not state.closing:
                assert all(after >= stretch[0].position - UNSAVED for after in watched.read_after)
                assert sum(saved_positions(tmp_path)) == state.position // UNSAVED * UNSAVED
        for file in tmp_path.rglob("*.snapshot"):
            flip_byte(file)
        assert contents(await RetentionJobs(cached).inventory_at(state)) == contents(resumed)
        assert 0 in watched.read_after

    asyncio.run(lead_for_each_stretch())
