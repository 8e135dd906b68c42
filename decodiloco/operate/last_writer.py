"""Appends to the tape of a run that `up` has finished, which no syncer serves any more.

It starts the folder's NATS server and takes over as a syncer would, so every reader of the tape
knows what was pinned or deleted afterwards.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from os.path import isfile
from pathlib import Path

from decodiloco.config import Config
from decodiloco.connect.backends import Backends, open_backends
from decodiloco.connect.tape_check import check_tape
from decodiloco.launch.folder import existing_config, lock_folder
from decodiloco.launch.logs import append_entry
from decodiloco.launch.replay_tools import ReplayTools
from decodiloco.launch.servers import running_nats
from decodiloco.launch.tape_copies import TapeCopies
from decodiloco.merge.self_test import self_test
from decodiloco.process.logs import diverted_logging, get_logger
from decodiloco.process.signals import run_until_stopped
from decodiloco.protocol.draft_events import EventDraft, TapeWriter, compose_batch
from decodiloco.protocol.machine import fold
from decodiloco.protocol.state import RunState
from decodiloco.syncer.follower import catch_up
from decodiloco.syncer.service import fingerprint
from streams.errors import TransientError
from streams.events import Event, SyncerTookOver
from streams.tape import Appended, append_confirmed

WRITER = "shrink"


class LastWriter:
    """Appends events to a closed run's tape.

    It takes over only with its first event, so a command that is refused leaves the tape as it is.
    """

    def __init__(self, backends: Backends, state: RunState) -> None:
        assert state.closed is not None, "a run with a summary is closed"
        self.backends = backends
        self.state = state
        self._writer = TapeWriter(WRITER, state.fence + 1)

    async def append(self, event: Event) -> None:
        """Appends an event to the tape.

        Only the leading syncer may write, so the first call takes over with the next fence (leader
        number).
        """
        if self.state.fence < self._writer.fence:
            takeover = SyncerTookOver(
                syncer=WRITER,
                fence=self._writer.fence,
                rules=self.state.rules,
                self_test=self_test(),
                fingerprint=fingerprint(),
            )
            await self._append(takeover)
        await self._append(event)

    async def _append(self, event: Event) -> None:
        batch = compose_batch(self.state, [EventDraft(lambda _: event)], self._writer, time.time())
        if not isinstance(await append_confirmed(self.backends.tape, batch), Appended):
            raise TransientError(f"run {self.state.run}: a syncer is still running; stop it first")
        self.state = fold(self.state, batch[0])


def finished_config(folder: Path) -> Config | None:
    """The config of the run in this folder; None unless `up` has finished that run."""
    is_finished = isfile(folder / "summary.json")  # noqa: PTH113 - `is_file` raises for a long name
    return existing_config(folder) if is_finished else None


def with_last_writer[T](
    folder: Path, config: Config, replay: ReplayTools, work: Callable[[LastWriter], Awaitable[T]]
) -> T:
    """Runs `work` with a writer for a finished run's tape, and returns its result.

    A stop signal raises KeyboardInterrupt.
    """
    results: list[T] = []

    async def run() -> None:
        async with _last_writer(folder, config, replay) as writer:
            results.append(await work(writer))

    if not run_until_stopped(run()):
        raise KeyboardInterrupt
    return results[0]


@asynccontextmanager
async def _last_writer(
    folder: Path, config: Config, replay: ReplayTools
) -> AsyncIterator[LastWriter]:
    """Locks the folder and serves its tape; at exit, copies new events to run.tape and archive."""
    note = get_logger(WRITER).info
    async with AsyncExitStack() as stack:
        stack.enter_context(lock_folder(folder))
        stack.enter_context(diverted_logging(partial(append_entry, folder / "logs/up.log")))
        served, _ = await stack.enter_async_context(running_nats(folder, config, None, note))
        backends = await stack.enter_async_context(await open_backends(served, WRITER))
        await check_tape(backends, may_read_archive=True)
        writer = LastWriter(backends, await catch_up(backends))
        try:
            yield writer
        finally:
            await TapeCopies(backends, folder, replay, note).finish(must_be_whole=True)
