"""`replay record`: copies a live tape into a file, which the next recorder can continue."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass
from pathlib import Path

from decodiloco.connect.run_connection import connect_server
from decodiloco.process.progress import ReportProgress, ignore_progress
from decodiloco.process.signals import stop_on_signal
from replay.errors import Differs, NotReached
from replay.tape.file import TapeFileHeader
from replay.tape.file_writer import TapeFileWriter, open_writer
from replay.tape.source import find_live_run
from replay.times import QUIET_SECONDS
from streams.envelope import Envelope
from streams.errors import ChainBroken, TransientError
from streams.events import RunClosed, RunOpened
from streams.tape import BATCH_MAX, Tape, read_existing

SYNC_SECONDS = 0.25  # for more records to share one fsync; then: the file is synced
CATCH_UP_SECONDS = 5.0  # for the server, when a recorder stops; then: the file is sealed as it is
QUEUE_MAX = 4 * BATCH_MAX

CLIENT = "replay record"


@dataclass(frozen=True, slots=True)
class RecordOutput:
    """A recorder's callbacks for notes and progress."""

    note: Callable[[str], None]
    progress: ReportProgress = ignore_progress


@dataclass(frozen=True, slots=True)
class Recording:
    """A sealed file with `events` records, of which this call appended `added`."""

    run: str
    events: int
    added: int
    digest: bytes


async def record_tape(tape: Tape, path: Path, output: RecordOutput) -> Recording:
    """Writes the current tape to a sealed file, or appends the new records to an existing one."""
    last = await tape.last()
    if last == 0:
        raise NotReached(f"run {tape.run}: the tape is empty; `decodiloco open` creates the run")
    with closing(await _open_writer(tape, path, output)) as writer:
        start = writer.chain.position
        while writer.chain.position < last:
            batch = await read_existing(tape, writer.chain.position)
            await asyncio.to_thread(writer.append, batch)
            output.progress(writer.chain.position, last)
        return await _seal(writer, start)


async def record_until_closed(
    tape: Tape,
    path: Path,
    stop: asyncio.Event,
    output: RecordOutput,
    quiet_seconds: float = QUIET_SECONDS,
) -> Recording:
    """Copies a live tape into a file as it grows, and ends the file with its checksum (seal).

    It ends when `stop` is set, or when the run is closed and nothing has come for `quiet_seconds`.
    Records are durable within SYNC_SECONDS. A kill loses at most those, and the next recorder
    copies them again.
    """
    arrivals: asyncio.Queue[Envelope] = asyncio.Queue(QUEUE_MAX)
    if not await _wait_until_opened(tape, stop):
        raise NotReached(f"run {tape.run}: stopped before the run was created; no file was written")
    writer = await _open_writer(tape, path, output)
    start = writer.chain.position
    reader = asyncio.create_task(_follow_into(tape, writer.chain.position, arrivals))
    stopped = asyncio.create_task(stop.wait())
    is_closed = start > 0 and await _has_run_closed(tape, start)
    try:
        while True:
            timeout_seconds = quiet_seconds if is_closed else None
            batch = await _next_batch(arrivals, (reader, stopped), timeout_seconds)
            if batch:
                await asyncio.to_thread(_append_durably, writer, batch)
                output.progress(writer.chain.position, 0)  # the total is unknown
                if any(isinstance(record.event, RunClosed) for record in batch):
                    is_closed = True
                await asyncio.wait((stopped,), timeout=SYNC_SECONDS)  # one fsync serves many
            if reader.done():
                reader.result()
                raise AssertionError("the tape subscription ended without an error")
            if stopped.done():
                reader.cancel()
                await _catch_up(tape, writer, output)
            if stopped.done() or not batch:
                return await _seal(writer, start)
    finally:
        for task in (reader, stopped):
            task.cancel()
            with suppress(asyncio.CancelledError, Exception):
                await task
        writer.close()


async def _open_writer(tape: Tape, path: Path, output: RecordOutput) -> TapeFileWriter:
    """Opens the file for appending, after checking that it holds a prefix of this tape."""
    first = await tape.read(0, 1)
    if not first or not isinstance(first[0].event, RunOpened):
        raise ChainBroken(1, f"the tape of run {tape.run} does not begin with RunOpened")
    header = TapeFileHeader(tape.run, first[0].event.store)
    writer = await asyncio.to_thread(open_writer, path, header)
    try:
        await _check_same_tape(tape, writer)
        if writer.torn_bytes:
            output.note(
                f"{path}: removing {writer.torn_bytes} bytes of an incomplete record; "
                f"continuing after position {writer.chain.position}"
            )
    except BaseException:
        writer.close()
        raise
    return writer


async def _check_same_tape(tape: Tape, writer: TapeFileWriter) -> None:
    """Raises Differs unless the file's records are the beginning of this tape."""
    position = writer.chain.position
    if writer.header.run != tape.run:
        raise Differs(
            f"{writer.path} holds run {writer.header.run}, not {tape.run}; "
            "name another file with -o"
        )
    if position == 0:
        return
    on_tape = await tape.read(position - 1, 1)
    if not on_tape or on_tape[0].digest != writer.chain.digest:
        raise Differs(
            f"{writer.path} holds another run named {tape.run}: its last record is not on this "
            "tape; name another file with -o",
            position,
        )


async def _wait_until_opened(tape: Tape, stop: asyncio.Event) -> bool:
    """Waits for the tape's first record; False when `stop` came first."""
    if await tape.last() > 0:
        return True
    stopped = asyncio.create_task(stop.wait())
    follower = tape.follow(0)
    first = asyncio.ensure_future(anext(follower))
    try:
        await asyncio.wait((first, stopped), return_when=asyncio.FIRST_COMPLETED)
        if first.done():
            first.result()
        return first.done()
    finally:
        stopped.cancel()
        first.cancel()
        with suppress(asyncio.CancelledError, Exception):
            await first
        await follower.aclose()


async def _has_run_closed(tape: Tape, last: int) -> bool:
    """Whether RunClosed is at or before `last`. Few events follow it, so one batch is enough."""
    recent = await tape.read(max(0, last - BATCH_MAX))
    return any(isinstance(record.event, RunClosed) for record in recent if record.position <= last)


async def _follow_into(tape: Tape, after: int, arrivals: asyncio.Queue[Envelope]) -> None:
    async with aclosing(tape.follow(after)) as follower:
        async for envelope in follower:
            await arrivals.put(envelope)


async def _next_batch(
    arrivals: asyncio.Queue[Envelope],
    ends: tuple[asyncio.Task[None], asyncio.Task[bool]],
    timeout_seconds: float | None,
) -> list[Envelope]:
    """The queued records; empty if a task of `ends` finishes or the timeout expires first."""
    batch = []
    if arrivals.empty():
        getter = asyncio.create_task(arrivals.get())
        await asyncio.wait(
            (getter, *ends), timeout=timeout_seconds, return_when=asyncio.FIRST_COMPLETED
        )
        if not getter.done():
            getter.cancel()
            with suppress(asyncio.CancelledError):
                await getter
            return []
        batch.append(getter.result())
    while not arrivals.empty() and len(batch) < QUEUE_MAX:
        batch.append(arrivals.get_nowait())
    return batch


async def _catch_up(tape: Tape, writer: TapeFileWriter, output: RecordOutput) -> None:
    """Appends the remaining records on a stop request, if the server still responds."""
    try:
        async with asyncio.timeout(CATCH_UP_SECONDS):
            last = await tape.last()
            while writer.chain.position < last:
                batch = await tape.read(writer.chain.position)
                await asyncio.to_thread(writer.append, batch)
    except (TransientError, TimeoutError) as error:
        output.note(
            f"{writer.path}: stopping, but the server no longer answers ({error}); sealed at "
            f"position {writer.chain.position}"
        )


def _append_durably(writer: TapeFileWriter, batch: list[Envelope]) -> None:
    writer.append(batch)
    writer.sync()


async def _seal(writer: TapeFileWriter, start: int) -> Recording:
    await asyncio.to_thread(writer.seal)
    chain = writer.chain
    return Recording(writer.header.run, chain.position, chain.position - start, chain.tip)


async def record_run(run: str, path: Path, follow: bool, output: RecordOutput) -> Recording:
    """Records a live run into a tape file; with `follow` until it is closed or a signal arrives.

    Raises what `find_live_run` and the server raise; the file then stays unsealed, to be continued.
    """
    source = find_live_run(run)
    assert source.address is not None
    stop = asyncio.Event()
    if follow:
        stop_on_signal(stop.set)
    async with await connect_server(source.address, CLIENT) as connection:
        tape = connection.tape(source.run)
        if follow:
            return await record_until_closed(tape, path, stop, output)
        return await record_tape(tape, path, output)
