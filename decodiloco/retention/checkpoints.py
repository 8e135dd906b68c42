"""The leader's background task that deletes superseded checkpoints.

No event announces such a deletion: it follows from `retention.keep_checkpoints` and from the
learner's later checkpoints. A new leader searches the tape backwards, and so completes what its
predecessor left without reading the whole run. What it does not find is left to the horizon.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from decodiloco.connect.backends import Backends
from decodiloco.connect.run_connection import read_events
from decodiloco.protocol.horizon import horizon_position
from decodiloco.protocol.state import RunState
from decodiloco.retention.deletion import Deleter, Deletion
from decodiloco.store.run.named_blobs import blobs_named_by
from streams.envelope import Envelope
from streams.errors import Failure
from streams.events import CheckpointStored
from streams.tape import read_existing

PENDING_MAX = 10_000  # checkpoints per learner; older ones are left to the horizon
SEARCH_EVENTS = 1000  # at a time


class CheckpointPruner:
    """Keeps the newest checkpoints of each learner during one leader term."""

    def __init__(self, backends: Backends, state: Callable[[], RunState]) -> None:
        self._backends = backends
        self._state = state
        self._log = backends.host.logger("syncer")
        self._wakeup = asyncio.Event()
        self._stored: dict[str, dict[int, CheckpointStored]] = {}  # by learner and position
        self._term_position = state().position  # later records come through `add`
        self._unsearched = self._term_position  # the tape is not searched up to here
        self._searched_for: set[str] = set()  # the learners whose earlier checkpoints are known

    def add(self, batch: Iterable[Envelope]) -> None:
        """Takes note of the checkpoints in a batch that is on the tape and folded."""
        for envelope in batch:
            if self._remember(envelope):
                self._wakeup.set()

    async def run(self) -> None:
        """Prunes until it is cancelled. After a failure it tries again at the next checkpoint."""
        executor = self._backends.host.daemon_executor(1, "prune")
        in_thread = partial(asyncio.get_running_loop().run_in_executor, executor)
        deleter = Deleter(self._backends, in_thread)
        is_failing = False
        try:
            while True:
                await self._wakeup.wait()
                self._wakeup.clear()
                try:
                    await self.prune(deleter)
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

    async def prune(self, deleter: Deleter) -> None:
        """Deletes the checkpoints that are superseded now. Raises the store's or tape's errors."""
        keep = checkpoints_to_keep(self._state())
        if not keep:
            return
        if self._unsearched == self._term_position:  # for learners that store no further one
            await self._search_further()
        for learner in sorted(self._stored):
            await self._search_for(learner, keep)
            await self._prune_learner(learner, keep, deleter)

    async def _search_for(self, learner: str, keep: int) -> None:
        """Searches until the learner's last checkpoints before this term are known."""
        if learner in self._searched_for:
            return
        # The predecessor may have been stopped before it deleted the last but `keep`.
        while self._unsearched and self._count_before_term(learner) <= keep:
            await self._search_further()
        self._searched_for.add(learner)

    def _count_before_term(self, learner: str) -> int:
        return sum(position <= self._term_position for position in self._stored[learner])

    async def _search_further(self) -> None:
        """Reads the next older records; below the horizon, only those that it keeps."""
        state = self._state()
        tape = self._backends.tape
        horizon = state.retention.horizon
        if self._unsearched > horizon_position(state):
            after = max(horizon_position(state), self._unsearched - SEARCH_EVENTS)
            records = [record async for record in read_events(tape, self._unsearched, after)]
        else:
            after = 0
            kept = [at for at in horizon.kept if at <= self._unsearched] if horizon else []
            records = [(await read_existing(tape, position - 1, 1))[0] for position in kept]
        self._unsearched = after
        for envelope in records:
            self._remember(envelope)

    def _remember(self, envelope: Envelope) -> bool:
        """Returns whether the record is a checkpoint."""
        event = envelope.event
        if type(event) is not CheckpointStored:
            return False
        stored = self._stored.setdefault(event.learner, {})
        stored[envelope.position] = event
        if len(stored) > PENDING_MAX:
            del stored[min(stored)]
        return True

    async def _prune_learner(self, name: str, keep: int, deleter: Deleter) -> None:
        state = self._state()
        learner = state.learners[name]
        stored = dict(sorted(self._stored[name].items()))
        checkpoints = list(stored.values())
        is_current = checkpoints[-1].incarnation == learner.incarnation
        next_step_min = learner.learner_step if is_current else learner.joined_step
        step_min = oldest_kept_step(checkpoints, keep, next_step_min)
        superseded = {at: event for at, event in stored.items() if event.learner_step < step_min}
        if not superseded:
            return
        keys = checkpoint_keys(state.run, superseded.values())
        await deleter.delete(state, Deletion(keys, state.position))
        for position in superseded:
            self._stored[name].pop(position, None)
        self._log.debug("deleted old checkpoints", learner=name, count=len(superseded))


def oldest_kept_step(checkpoints: Sequence[CheckpointStored], keep: int, next_step_min: int) -> int:
    """The step below which one learner's checkpoints, given in tape order, are deleted.

    A restarted learner repeats steps, and may store the same bytes under the same key again. So
    only steps below all kept ones are deleted, and below `next_step_min`, the lowest step that a
    future checkpoint can have.
    """
    assert keep >= 1
    return min(next_step_min, *(checkpoint.learner_step for checkpoint in checkpoints[-keep:]))


def checkpoint_keys(run: str, checkpoints: Iterable[CheckpointStored]) -> list[str]:
    """The keys of these checkpoints, with the blobs of all ranks."""
    return [key for checkpoint in checkpoints for key, _ in blobs_named_by(run, checkpoint)]


def checkpoints_to_keep(state: RunState) -> int:
    """How many checkpoints each learner keeps; 0 keeps all."""
    # `decodiloco retain --keep-merges 0` stops all deletion.
    return 0 if state.retention.asked == 0 else state.config.retention.checkpoints_kept
