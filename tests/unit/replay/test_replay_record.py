"""A recorder copies a tape into a file, continues after a kill, and never mixes two runs."""

from __future__ import annotations

import asyncio

import pytest

from replay.errors import Differs, NotReached
from replay.tape.file import read_header, read_tape_file
from replay.tape.recording import RecordOutput, record_tape, record_until_closed
from streams.envelope import Envelope
from streams.framing import SEAL_BYTES
from streams.memory import MemoryTape
from tests.support.builders import RUN, closed, joined, left, offered, one_of_each, opened, tape_of

TAPE = tape_of(one_of_each())
LIMIT_SECONDS = 20.0


async def tape_with(tape: tuple[Envelope, ...], run: str = RUN) -> MemoryTape:
    memory = MemoryTape(run)
    if tape:
        await memory.append(tape)
    return memory


def record(path, tape, note=pytest.fail, name=RUN):
    async def work():
        return await record_tape(await tape_with(tape, name), path, RecordOutput(note))

    return asyncio.run(asyncio.wait_for(work(), LIMIT_SECONDS))


def follow(path, tape, later=(), is_stopped=False):
    """Records with --follow; the records of `later` are appended meanwhile."""

    async def work():
        memory, stop = await tape_with(tape), asyncio.Event()
        output = RecordOutput(pytest.fail)
        task = asyncio.create_task(record_until_closed(memory, path, stop, output, 0.2))
        if is_stopped:
            stop.set()
        for envelope in later:
            await asyncio.sleep(0)
            await memory.append([envelope])
        return await task

    return asyncio.run(asyncio.wait_for(work(), LIMIT_SECONDS))


@pytest.fixture
def path(tmp_path):
    return tmp_path / "run.tape"


def test_a_tape_is_recorded_completely_and_sealed(path):
    recorded = record(path, TAPE)

    assert (recorded.run, recorded.events, recorded.added) == (RUN, len(TAPE), len(TAPE))
    assert recorded.digest == TAPE[-1].digest
    assert tuple(read_tape_file(path)) == TAPE
    assert read_header(path).store == "memory://trial"


def test_new_records_are_appended_to_a_sealed_file(path):
    record(path, TAPE[:7])

    recorded = record(path, TAPE)

    assert (recorded.events, recorded.added) == (len(TAPE), len(TAPE) - 7)
    assert tuple(read_tape_file(path)) == TAPE


def test_a_torn_tail_is_removed_with_a_note(path):
    record(path, TAPE)
    path.write_bytes(path.read_bytes()[: -SEAL_BYTES - 5])
    notes = []

    assert record(path, TAPE, notes.append).added == 1
    assert tuple(read_tape_file(path)) == TAPE
    assert len(notes) == 1 and f"continuing after position {len(TAPE) - 1}" in notes[0]


def test_a_file_of_another_tape_is_not_changed(path):
    record(path, TAPE)
    whole = path.read_bytes()

    with pytest.raises(Differs, match="another run named trial"):
        record(path, tape_of((opened(store="memory://other"), joined(), offered())))
    with pytest.raises(Differs, match="holds run trial, not stranger"):
        record(path, tape_of((opened("stranger"),), "stranger"), name="stranger")
    with pytest.raises(Differs, match="not on this tape"):
        record(path, TAPE[:5])
    assert path.read_bytes() == whole


def test_an_empty_tape_is_not_recorded(path):
    with pytest.raises(NotReached, match="empty"):
        record(path, ())
    assert list(path.parent.iterdir()) == []


def test_a_follower_waits_for_the_opening_and_seals_when_the_closed_run_is_quiet(path):
    tape = tape_of((opened(), joined(), offered(), closed(), left()))

    assert follow(path, (), later=tape).events == len(tape)
    assert tuple(read_tape_file(path)) == tape


def test_a_stopped_follower_catches_up_and_seals(path):
    assert follow(path, TAPE[:4], is_stopped=True).events == 4
    assert tuple(read_tape_file(path)) == TAPE[:4]


def test_a_follower_stopped_before_the_opening_writes_nothing(path):
    with pytest.raises(NotReached, match="before the run was created"):
        follow(path, (), is_stopped=True)
    assert list(path.parent.iterdir()) == []


def test_a_follower_continues_the_file_of_a_killed_one(path):
    record(path, TAPE[:6])
    path.write_bytes(path.read_bytes()[:-SEAL_BYTES])

    assert follow(path, TAPE).added == len(TAPE) - 6
    assert tuple(read_tape_file(path)) == TAPE


def test_a_follower_exits_when_its_file_already_has_the_closed_run(path):
    record(path, TAPE)

    assert follow(path, TAPE).added == 0
    assert tuple(read_tape_file(path)) == TAPE
