"""The state that the tape alone gives a learner, kept on its disk for its next incarnation."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

from decodiloco.connect.cache_file import fields_from_plain
from decodiloco.connect.tape_cache import Folded, TapeCache
from decodiloco.learner.disk import Disk
from decodiloco.learner.machine.fold import fold
from decodiloco.learner.machine.state import LearnerState
from decodiloco.process.change_notifier import ChangeNotifier
from decodiloco.process.host import Host
from streams.envelope import Envelope
from streams.errors import TransientError, Unreadable
from streams.tape import Tape
from streams.value import replace

SNAPSHOT_NAME = "tape-snapshot"  # a blob's key, so that `Disk.remove` deletes it


class TapeState:
    """Folds the records a second time, as a process does that has not joined.

    `first` is the state before any record. The file has the fields that differ from it.
    """

    def __init__(self, first: LearnerState, disk: Disk, cache_folder: Path, host: Host) -> None:
        path = cache_folder / disk.name / first.opening.run.name / SNAPSHOT_NAME
        self._cache = TapeCache(path, self._decode, host.logger("learner").info)
        self._first = first
        self._disk = disk
        self._host = host
        self._folded = Folded(0, b"", first)
        self._changes = ChangeNotifier()

    async def resume(self, tape: Tape) -> LearnerState:
        """The state in the file; without a fitting one, the first."""
        self._folded = await self._cache.resume(tape, self._on_disk) or self._folded
        return self._folded.value

    def add(self, envelope: Envelope) -> None:
        """Takes the next record."""
        state = fold(self._folded.value, envelope)
        self._folded = Folded(envelope.position, envelope.digest, state)
        self._changes.notify()

    async def keep_saving(self) -> None:
        """Writes the file whenever that is due, until cancelled."""
        while True:
            await self._changes.wait(self._is_due)
            await self.save()

    async def save(self) -> None:
        first = vars(self._first)
        fields = vars(self._folded.value)
        changed = {name: value for name, value in fields.items() if value is not first[name]}
        changed["learner"] = self._first.learner
        saved = Folded(self._folded.position, self._folded.digest, changed)
        await self._cache.save(saved, self._on_disk)

    def _is_due(self) -> bool:
        """Not at the run's end, when the learner clears its disk."""
        state = self._folded.value
        return not state.closing and self._cache.is_due(state.position)

    def _decode(self, changed: object) -> LearnerState:
        state = replace(self._first, **fields_from_plain(LearnerState, changed))
        if state.learner != self._first.learner:
            raise Unreadable("it is another learner's")
        return state

    async def _on_disk(self, work: Callable[[], Any]) -> Any:
        """The result of work with the file; None if the disk hangs."""
        executor = self._host.daemon_executor(1, "decodiloco-tape-state")
        try:
            return await asyncio.wrap_future(executor.submit(self._disk.run, lambda _: work()))
        except TransientError:
            return None
        finally:
            executor.shutdown(wait=False)
