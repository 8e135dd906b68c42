"""A read-only copy of the syncer: folds a live run's records and returns their blob checks.

The caller supplies the records and runs the checks. Memory is bounded for any length of run.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from decodiloco.connect.retries import retry_denied
from decodiloco.merge.self_test import self_test
from decodiloco.merge.versions import VersionReader
from decodiloco.process.logs import get_logger
from decodiloco.protocol.commands import StoreSnapshot, pending_commands
from decodiloco.protocol.machine import initial_state
from decodiloco.protocol.state import RunState
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.opening import Opening
from decodiloco.syncer.stored_states import newest_stored_state
from replay.state.checked_fold import FoldedEvent, next_state
from replay.state.rebuild import read_opening
from replay.verify.event_blobs import BlobCheck, CheckContext, TapeSurvey, blob_checks
from replay.verify.event_checks import EventChecker
from streams.envelope import Envelope
from streams.errors import Corrupt
from streams.events import DeltaOffered, RunOpened, SnapshotStored
from streams.tape import BATCH_MAX, Tape

STATES_MAX = 4096
"""States to keep while a snapshot is pending: the syncer may store any of them."""

MERGES_MAX = 10_000
"""Merges whose versions are remembered, to check evaluations that arrive later."""


@dataclass(frozen=True, slots=True)
class PendingChecks:
    """A folded event and its blob checks."""

    envelope: Envelope
    step: int
    checks: tuple[BlobCheck, ...]


@dataclass(slots=True)
class FoldResult:
    """The checks of a batch, up to the record `failed_at` that raised `error`, if any."""

    pending: list[PendingChecks] = field(default_factory=list)
    error: Corrupt | None = None
    failed_at: Envelope | None = None


class ShadowSyncer:
    """Folds a tape from a snapshot's `state`, or from the start.

    All events are checked; blobs only from position `first` on.
    """

    def __init__(
        self, store: BlobStore, opening: Opening, state: RunState | None = None, first: int = 1
    ) -> None:
        """Starts at a snapshot's `state` or the run's beginning; checks blobs from `first` on."""
        self.state = initial_state(opening) if state is None else state
        self.unchecked_snapshots = 0
        self._first = first
        self._context = CheckContext(store, opening, TapeSurvey(), VersionReader(store))
        self.deleted = self._context.survey.deleted
        self_test_digest = self_test()
        self._event_checker = (
            EventChecker.from_state(self_test_digest, state)
            if state
            else EventChecker(self_test_digest)
        )
        self._states: deque[RunState] = deque(maxlen=STATES_MAX)  # to check snapshots against

    def fold(self, records: Sequence[Envelope]) -> FoldResult:
        """Checks the next records and applies them to the state, up to the first invalid one.

        The result has the checks of their blobs, which are yet to be run.
        """
        folded = FoldResult()
        for envelope in records:
            try:
                folded.pending.append(self._fold_one(envelope))
            except Corrupt as error:
                folded.error = error
                folded.failed_at = envelope
                break
        return folded

    def check_tokens(self) -> None:
        """Raises Differs when the tokens of a learner do not add up."""
        self._event_checker.token_accounts(self.state)

    def _fold_one(self, envelope: Envelope) -> PendingChecks:
        """Checks and folds one event, and returns the blob checks that it needs."""
        before = self.state
        self._event_checker.trim(before, MERGES_MAX)
        self._event_checker.check(before, envelope)
        self.state = next_state(before, envelope)
        checks = self._checks(FoldedEvent(before, envelope, self.state))
        self._keep_states()
        return PendingChecks(envelope, self.state.step, checks)

    def _checks(self, folded: FoldedEvent) -> tuple[BlobCheck, ...]:
        """The checks of an event's blobs. A delta has none: the merge that uses it reads it.

        A snapshot is checked only if the state at its position is still in memory.
        """
        event = folded.envelope.event
        if folded.envelope.position < self._first or isinstance(event, DeltaOffered):
            return ()
        states: dict[int, RunState] = {}
        if isinstance(event, SnapshotStored):
            states = {state.position: state for state in self._states}
            if event.position not in states:
                self.unchecked_snapshots += 1
                return ()
        return tuple(blob_checks(folded, self._context, states))

    def _keep_states(self) -> None:
        """Keeps every state while a snapshot is pending."""
        if any(isinstance(command, StoreSnapshot) for command in pending_commands(self.state)):
            self._states.append(self.state)
        else:
            self._states.clear()


async def start_shadow(
    tape: Tape, store: BlobStore, opened: RunOpened, first: int, note: Callable[[str], None]
) -> ShadowSyncer:
    """A shadow syncer that checks blobs from position `first` on."""
    load = partial(_load_shadow, tape, store, opened, first, note)
    return await retry_denied(load, get_logger("verifier"))


async def _load_shadow(
    tape: Tape, store: BlobStore, opened: RunOpened, first: int, note: Callable[[str], None]
) -> ShadowSyncer:
    """Creates a read-only copy of the syncer's state, to verify a live run from `first` on.

    It starts at the newest snapshot before that position, or else at the run's beginning.
    """
    opening = await asyncio.to_thread(read_opening, store, opened)
    end = first + BATCH_MAX  # SnapshotStored comes a little after the snapshot's own position
    state = await newest_stored_state(tape, store, opening, end, first, note) if first > 1 else None
    if state is not None:
        note(
            f"beginning at the snapshot of position {state.position}, which is trusted; "
            f"blobs are checked from position {first} on"
        )
    return await asyncio.to_thread(ShadowSyncer, store, opening, state, first)
