"""Keeps the two copies of a local run's tape: run.tape in its folder, and the store's archive.

Both are tasks of the launcher, since a process for each would cost more than all their work. If
the launcher is killed, the NATS server still has every event, and the next start catches up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from decodiloco.config.times import ARCHIVE_AGE_SECONDS
from decodiloco.connect.archiver import archive
from decodiloco.connect.backends import Backends
from decodiloco.launch.replay_tools import ReplayTools
from decodiloco.launch.supervisor import Restarts
from streams.errors import TransientError
from streams.nats.provision import has_mirror


class TapeCopies:
    """Follows the tape from its construction until `finish`."""

    def __init__(
        self, backends: Backends, folder: Path, replay: ReplayTools, note: Callable[[str], None]
    ) -> None:
        self._backends = backends
        self._path = folder / "run.tape"
        self._replay = replay
        self._note = note
        self._stop = asyncio.Event()
        self._recorded = 0  # events in the sealed file
        self._tasks = [
            asyncio.create_task(self._keep("recorder", self._record)),
            asyncio.create_task(self._keep("archive", self._archive)),
        ]

    def raise_failure(self) -> None:
        """Raises the error of a copy that has failed for good."""
        for task in self._tasks:
            if task.done():
                task.result()

    async def finish(self, must_be_whole: bool) -> None:
        """Completes both copies of the tape, the file and the archive, and seals the file.

        Call it when nothing writes to the tape any more. Unless they `must_be_whole`, the copies
        get a limited time and raise nothing.
        """
        self._stop.set()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if must_be_whole:
            tape = self._backends.tape
            if self._recorded < await tape.last():
                await self._replay.record(tape, self._path, self._note)
            # The archiving task ends with the run, so it may have missed a late evaluation.
            await self._archive(once=True)

    async def _keep(self, name: str, copy: Callable[[], Awaitable[None]]) -> None:
        """Runs `copy` to its end, and starts it again after a TransientError."""
        restarts = Restarts(self._note)
        while True:
            try:
                return await copy()
            except TransientError as error:
                if self._stop.is_set() or not await restarts.pause(f"{name}: {error}"):
                    raise

    async def _record(self) -> None:
        tape = self._backends.tape
        self._recorded = await self._replay.follow(tape, self._path, self._stop, self._note)

    async def _archive(self, once: bool = False) -> None:
        tape = self._backends.tape
        store = self._backends.store
        is_mirror = await has_mirror(self._backends.connections[0], tape.run)
        # One look for each segment: looks in between would cost more than storing it.
        await archive(tape, store, self._stop, 0, once, is_mirror, poll_seconds=ARCHIVE_AGE_SECONDS)
