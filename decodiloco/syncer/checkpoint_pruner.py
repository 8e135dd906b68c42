"""The leader's background task that deletes superseded checkpoints.

A checkpoint is deleted only after its successors are on the tape and in the *archive*, the tape's
copy in the store. Deleting is idempotent, so each leader starts at the retention horizon and
completes what its predecessor left.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from concurrent.futures import Executor

from decodiloco.connect.archiver import ArchiveGuard
from decodiloco.connect.backends import Backends
from decodiloco.protocol.horizon import horizon_position
from decodiloco.protocol.state import RunState
from decodiloco.store.run.retention import PositionedBlobEvent, checkpoint_keys, split_superseded
from decodiloco.store.run.sweep import read_blob_events
from streams.envelope import Envelope
from streams.errors import Failure
from streams.events import CheckpointStored
from streams.tape import BATCH_MAX

PENDING_MAX = 10_000  # checkpoints per list; older ones are left to the horizon


class CheckpointPruner:
    """Keeps the newest checkpoints of each learner during one leader term."""

    def __init__(self, backends: Backends, state: Callable[[], RunState]) -> None:
        self._backends = backends
        self._state = state
        self._log = backends.host.logger("syncer")
        self._archive = ArchiveGuard(backends.tape, backends.store)
        self._wakeup = asyncio.Event()
        self._recorded: list[PositionedBlobEvent] = []  # from `add`, and not yet in `_stored`
        self._stored: dict[str, list[CheckpointStored]] = {}  # by learner, in tape order
        self._tape_read_to = 0  # the position that `_read_tape` reached; 0 before

    def add(self, batch: Iterable[Envelope]) -> None:
        """Takes note of the checkpoints in a batch that is on the tape and folded."""
        for envelope in batch:
            if type(envelope.event) is CheckpointStored:
                self._recorded.append(PositionedBlobEvent(envelope.position, envelope.event))
                self._wakeup.set()
        del self._recorded[:-PENDING_MAX]

    async def run(self) -> None:
        """Prunes until it is cancelled. After a failure it tries again at the next checkpoint."""
        executor = self._backends.host.daemon_executor(1, "prune")
        is_failing = False
        try:
            while True:
                await self._wakeup.wait()
                self._wakeup.clear()
                try:
                    await self.prune(executor)
                except Failure as error:
                    if not is_failing:
                        self._log.warning(
                            "old checkpoints were not deleted; retrying", error=str(error)
                        )
                    is_failing = True
                else:
                    is_failing = False
        finally:
            executor.shutdown(wait=False, cancel_futures=True)

    async def prune(self, executor: Executor | None = None) -> None:
        """Deletes the checkpoints that are superseded now. Raises the store's or tape's errors."""
        if not checkpoints_to_keep(self._state()):
            self._recorded = []
            self._stored = {}
            self._tape_read_to = 0
            return
        if not self._tape_read_to:
            await self._read_tape()
        self._remember(
            recorded for recorded in self._recorded if recorded.position > self._tape_read_to
        )
        self._recorded.clear()
        for learner in sorted(self._stored):
            await self._prune_learner(learner, executor)

    async def _read_tape(self) -> None:
        """Finds the checkpoints that may still exist: those the horizon keeps, and later ones."""
        state = self._state()
        tape = self._backends.tape
        horizon = state.retention.horizon
        self._stored = {}
        kept = horizon.kept if horizon else ()
        self._remember(await read_blob_events(tape, kept, after=0, last=0))
        for after in range(horizon_position(state), state.position, BATCH_MAX):
            last = min(after + BATCH_MAX, state.position)
            self._remember(await read_blob_events(tape, (), after, last))
        self._tape_read_to = state.position

    def _remember(self, events: Iterable[PositionedBlobEvent]) -> None:
        """Adds the checkpoints among these events to the lists of their learners."""
        for _, event in events:
            if isinstance(event, CheckpointStored):
                stored = self._stored.setdefault(event.learner, [])
                stored.append(event)
                del stored[:-PENDING_MAX]

    async def _prune_learner(self, name: str, executor: Executor | None) -> None:
        """Deletes one learner's superseded checkpoints, once the archive has their successors."""
        state = self._state()
        stored = self._stored[name]
        keep = checkpoints_to_keep(state)
        learner = state.learners[name]
        if not 0 < keep < len(stored):
            return
        is_current = stored[-1].incarnation == learner.incarnation
        next_step_min = learner.learner_step if is_current else learner.joined_step
        superseded, kept = split_superseded(stored, keep, next_step_min)
        if superseded:
            await self._archive.cover(state.position, state.position)
        loop = asyncio.get_running_loop()
        for key in checkpoint_keys(state.run, superseded):
            await loop.run_in_executor(executor, self._backends.store.delete, key)
        self._stored[name] = kept
        if superseded:
            self._log.debug("deleted old checkpoints", learner=name, count=len(superseded))


def checkpoints_to_keep(state: RunState) -> int:
    """How many checkpoints each learner keeps; 0 keeps all."""
    # `decodiloco retain --keep-merges 0` stops all deletion.
    return 0 if state.retention.asked == 0 else state.config.retention.checkpoints_kept
