"""Recording and reading a live tape, also with a recorder process that is killed and resumed."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import replay
from decodiloco.store.backends.open_store import open_store
from replay.errors import PlaceUnknown
from replay.tape.file import read_tape_file
from replay.tape.reader import TapeReader
from replay.tape.recording import RecordOutput, record_tape, record_until_closed
from replay.tape.source import find_source
from replay.verify.verification import verify_run
from streams.errors import Corrupt, StreamMissing
from streams.events import FragmentMerged
from streams.tape import BATCH_MAX
from tests.contract.ports import new_run, until, write_tape
from tests.support.builders import one_of_each, opened, round_opened, tape_of
from tests.support.sample_run import SampleRun

LIMIT_SECONDS = 30.0


def fail_on_note(text: str) -> None:
    raise AssertionError(text)


def records_in(path: Path) -> int:
    """The number of valid records in a file, sealed or not."""
    count = 0
    if path.exists():
        try:
            for _ in read_tape_file(path):
                count += 1
        except Corrupt:
            return count
    return count


def wait_for(path: Path, count: int) -> None:
    asyncio.run(until(lambda: records_in(path) >= count, LIMIT_SECONDS))


@contextmanager
def recorder(url: str, run: str, path: Path) -> Iterator[subprocess.Popen[str]]:
    """Runs `replay record --follow` as a process, and kills it at the end."""
    command = [sys.executable, "-m", "replay.cli", "record", f"{url}/{run}", "-o", str(path)]
    process = subprocess.Popen(
        [*command, "--follow", "--json"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    try:
        yield process
    finally:
        if process.poll() is None:
            process.kill()
        process.communicate(timeout=LIMIT_SECONDS)


async def test_a_recording_equals_the_tape(ports, tmp_path):
    tape = tape_of(one_of_each(), ports.run)
    await ports.tape.append(tape[:5])
    await record_tape(ports.tape, tmp_path / "run.tape", RecordOutput(fail_on_note))
    await ports.tape.append(tape[5:])
    recorded = await record_tape(ports.tape, tmp_path / "run.tape", RecordOutput(fail_on_note))
    assert (recorded.events, recorded.added) == (len(tape), len(tape) - 5)
    assert tuple(read_tape_file(tmp_path / "run.tape")) == tape


async def test_a_long_tape_is_recorded_while_it_grows(ports, tmp_path):
    events = [opened(ports.run), *(round_opened(number) for number in range(1, 700))]
    tape, stop = tape_of(events, ports.run), asyncio.Event()
    follower = asyncio.create_task(
        record_until_closed(ports.tape, tmp_path / "run.tape", stop, RecordOutput(fail_on_note))
    )
    for start in range(0, len(tape), BATCH_MAX):
        await ports.tape.append(tape[start : start + BATCH_MAX])
    for _ in range(3000):  # a recorder that is stopped before its first record writes nothing
        if (tmp_path / "run.tape").exists():
            break
        await asyncio.sleep(0.01)
    stop.set()
    assert (await follower).events == len(tape)
    assert tuple(read_tape_file(tmp_path / "run.tape")) == tape


@pytest.mark.long
@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGHUP])
def test_a_killed_recorder_loses_only_its_tail_and_resumes(nats_server, tmp_path, stop):
    run, path = new_run(), tmp_path / "run.tape"
    tape = list(tape_of(one_of_each(), run))
    unclosed = tape[:-2]
    write_tape(nats_server.url, run, unclosed[:8])
    with recorder(nats_server.url, run, path) as process:
        wait_for(path, 8)
        process.kill()

    write_tape(nats_server.url, run, unclosed[8:])
    with recorder(nats_server.url, run, path) as process:
        wait_for(path, len(unclosed))
        process.send_signal(stop)
        stdout, stderr = process.communicate(timeout=LIMIT_SECONDS)

    assert process.returncode == 0, stderr
    assert json.loads(stdout)["events"] == len(unclosed)
    assert list(read_tape_file(path)) == unclosed


@pytest.mark.long
def test_a_recorder_ends_by_itself_after_the_run_is_closed(nats_server, tmp_path):
    run, path = new_run(), tmp_path / "run.tape"
    tape = list(tape_of(one_of_each(), run))
    write_tape(nats_server.url, run, tape)

    with recorder(nats_server.url, run, path) as process:
        stdout, stderr = process.communicate(timeout=LIMIT_SECONDS)

    assert (process.returncode, stderr) == (0, "")
    assert json.loads(stdout)["events"] == len(tape)
    assert list(read_tape_file(path)) == tape


def test_a_live_run_is_read_and_verified_like_a_file(nats_server, tmp_path):
    run = SampleRun(open_store((tmp_path / "store").as_uri()), steps=2, name=new_run()).play()
    write_tape(nats_server.url, run.name, run.tape)
    (tmp_path / "run.toml").write_text(
        f'[run]\nname = "{run.name}"\n'
        f'[here]\nnats = "{nats_server.url}"\nstore = "{run.store.url}"\n'
    )

    for text in (f"{nats_server.url}/{run.name}", str(tmp_path), str(tmp_path / "run.toml")):
        source = find_source(text)
        assert (source.url, source.path) == (nats_server.url, None)
        assert list(replay.open_tape(text)) == run.tape
        result = verify_run(source, 2, lambda done, total: None)
        assert result.ok and result.events == len(run.tape)
        state, whole = (replay.state_at(text, from_start=item) for item in (False, True))
        assert (state.position, state.digest) == (len(run.tape), whole.digest)
        assert state.begun.snapshot > whole.begun.snapshot == 0
        _check_random_access(source.open_reader(), run)


def _check_random_access(records: TapeReader, run: SampleRun) -> None:
    merges = [item for item in run.tape if isinstance(item.event, FragmentMerged)]
    assert records.last == len(run.tape)
    assert list(records.read(7)) == run.tape[7:]
    assert list(records.read_backwards(FragmentMerged.kind, records.last)) == merges[::-1]
    records.close()


def test_a_live_run_with_the_same_name_but_another_tape_is_ignored(nats_server, tmp_path):
    run = SampleRun(open_store((tmp_path / "store").as_uri()), steps=1, name=new_run()).play()
    run.save_tape(tmp_path / "run.tape")
    write_tape(nats_server.url, run.name, list(tape_of((opened(run.name),), run.name)))
    (tmp_path / "run.toml").write_text(
        f'[run]\nname = "{run.name}"\n'
        f'[here]\nnats = "{nats_server.url}"\nstore = "{run.store.url}"\n'
    )

    source = find_source(tmp_path)

    assert source.path == tmp_path / "run.tape"
    assert "another run named" in source.note


def test_opening_a_missing_run_raises(nats_server):
    with pytest.raises(StreamMissing):
        next(replay.open_tape(f"{nats_server.url}/{new_run()}"))
    with pytest.raises(PlaceUnknown):
        next(replay.open_tape(nats_server.url))


def test_open_tape_can_be_closed_early_and_used_in_an_event_loop(run, nats_server):
    write_tape(nats_server.url, run, list(tape_of(one_of_each(), run)))

    envelopes = replay.open_tape(f"{nats_server.url}/{run}")
    assert next(envelopes).position == 1
    envelopes.close()

    async def under_a_loop() -> int:
        return sum(1 for _ in replay.open_tape(f"{nats_server.url}/{run}"))

    assert asyncio.run(under_a_loop()) == len(one_of_each())
