"""Invariants of the folded state, of a run's end, and of a simulated world as a whole.

Those of the state concern its digest, size, snapshots, and independence of time.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Protocol

from decodiloco.errors import BlobCorrupt
from decodiloco.protocol.machine import fold
from decodiloco.protocol.snapshot import decode_state, encode_state, state_digest
from decodiloco.protocol.state import RunState
from decodiloco.store.run.opening import Opening
from replay.invariants.invariant import Invariant
from replay.invariants.ledger import Ledger
from replay.invariants.rules import close_fault, final_model_fault, self_test_fault
from streams.envelope import Envelope
from streams.events import (
    DeltaOffered,
    FragmentMerged,
    LearnerJoined,
    LearnerLeft,
    RoundOpened,
    RunClosed,
    RunClosing,
    SyncerTookOver,
    WindowClosed,
)

OTHER_TIME_SECONDS = 1.0
SPANS_MAX = 512  # of unsettled tokens, per learner and fragment

_TRAINING = DeltaOffered | FragmentMerged | LearnerJoined | RoundOpened | RunClosing | WindowClosed


class ReferenceFold(Protocol):
    """Another implementation of the fold, given the same events."""

    def apply(self, envelope: Envelope) -> None:
        """Folds one event."""
        ...

    def digest(self) -> bytes:
        """State digest v1 of the events so far."""
        ...


class StateDigestMatches(Invariant):
    """The state digest in each merge is that of the state folded from the first event on."""

    name = "digest of the state"

    def check_merge(
        self, state: RunState, reference: ReferenceFold | None, event: FragmentMerged, position: int
    ) -> None:
        """Compares the event's digest with that of the state before it."""
        fault = "the merge's state digest differs from that of the folded state"
        self.require(event.state_digest == state_digest(state), fault, position)
        if reference is not None:
            fault = "the merge's state digest differs from that of the reference fold"
            self.require(event.state_digest == reference.digest(), fault, position)


class BoundedState(Invariant):
    """The size of a syncer's state depends on learners and fragments, not on time."""

    name = "bounded state"

    def check_state(self, state: RunState) -> None:
        """Checks that no collection in the syncer's state has grown beyond its limit."""
        learners = len(state.learners)
        fragments = len(state.fragments)
        # A learner can have two deltas per fragment: one being merged, and one waiting. The limit
        # on superseded ones is only generous.
        for what, count, limit in (
            ("offers", len(state.offers), 2 * learners * fragments),
            ("rounds", len(state.rounds), fragments),
            ("inboxes", len(state.inboxes), len(state.config.regions)),
            ("unreported superseded offers", len(state.superseded), 64 + 8 * learners * fragments),
        ):
            self.require(count <= limit, f"{count} {what}; the limit is {limit}", state.position)
        # A span is a range of a learner's tokens whose outcome in a fragment is still open.
        for learner in state.learners.values():
            spans = max(len(account.spans) for account in learner.accounts)
            fault = f"{learner.id} has {spans} spans of unsettled tokens; the limit is {SPANS_MAX}"
            self.require(spans <= SPANS_MAX, fault, state.position)


class FoldIgnoresTime(Invariant):
    """An event's time and its writer's name do not change the state."""

    name = "no clock"

    def check_fold(self, before: RunState, envelope: Envelope, after: RunState) -> None:
        """Folds the same event with another time and writer."""
        other = replace(envelope, time_seconds=OTHER_TIME_SECONDS, writer="another")
        is_same = fold(before, replace(other, digest=envelope.digest)) == after
        self.require(is_same, "the state depends on an event's time or writer", envelope.position)


class SnapshotRoundTrip(Invariant):
    """A state decoded from its snapshot equals the state."""

    name = "snapshot is the state"

    def check_state(self, opening: Opening, state: RunState) -> None:
        """Checks that encoding the state as a snapshot and decoding it gives an equal state."""
        try:
            decoded = decode_state(opening, encode_state(state))
        except BlobCorrupt as error:
            self.require(False, str(error), state.position)
            return
        self.require(decoded == state, "a snapshot decodes to another state", state.position)


class StateMatchesLedger(Invariant):
    """Versions, fence, incarnations, penalty points and deltas match an independent ledger."""

    name = "state as told"

    def check_state(self, ledger: Ledger, state: RunState) -> None:
        """Checks that the syncer's state agrees with the ledger, which is computed independently.

        The state calls a learner's message number `said`, and its penalty points `marks`.
        """
        state_head = (state.position, state.digest, state.fence, state.step, state.versions)
        versions = tuple(ledger.versions)
        ledger_head = (ledger.position, ledger.digest, ledger.fence, ledger.step, versions)
        state_learners = {
            name: (learner.incarnation, learner.said, learner.marks)
            for name, learner in state.learners.items()
        }
        ledger_learners = {
            name: (learner.incarnation, learner.message_number, learner.penalty_points)
            for name, learner in ledger.learners.items()
        }
        for what, found, expected in (
            ("position, digest, fence, step and versions", state_head, ledger_head),
            ("incarnations, message numbers and penalty points", state_learners, ledger_learners),
            ("offers", state.offers.keys(), ledger.offers.keys()),
        ):
            is_same = found == expected
            fault = "" if is_same else f"{what} in the state: {found}; in the ledger: {expected}"
            self.require(is_same, fault, state.position)


class ClosedWithCurrentState(Invariant):
    """RunClosed names the current versions, step and tokens; no training event follows it."""

    name = "closed as it stood"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that a run closes with its true counts, after notice, and trains no more."""
        event = envelope.event
        position = envelope.position
        if isinstance(event, RunClosed):
            fault = close_fault(event, ledger.step, ledger.versions, ledger.tokens)
            self.require(not fault, fault, position)
            self.require(bool(ledger.closing_at), "closed without RunClosing", position)
        elif ledger.closed is not None:
            self.require(
                not isinstance(event, _TRAINING), f"{event.kind} after RunClosed", position
            )


class FinishedWithFinalModel(Invariant):
    """A learner that finishes holds exactly the model that the run closed with."""

    name = "finished with the model"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event = envelope.event
        if isinstance(event, LearnerLeft) and event.reason == "finished":
            fault = final_model_fault(event, ledger.closed)
            self.require(not fault, fault, envelope.position)


class SelfTestPassed(Invariant):
    """Each syncer's merge arithmetic gives the known answer before the syncer leads."""

    name = "known answer"

    def __init__(self, expected: bytes) -> None:
        super().__init__()
        self._expected = expected

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event = envelope.event
        if isinstance(event, SyncerTookOver):
            fault = self_test_fault(event, self._expected)
            self.require(not fault, fault, envelope.position)


class AcknowledgedIsRecorded(Invariant):
    """Every acknowledged record is on the tape, and every record on the tape was sent."""

    name = "acknowledged stands"

    def check_records(
        self,
        records: Sequence[bytes],
        attempted: Mapping[bytes, int],
        acknowledged: Mapping[bytes, int],
    ) -> None:
        """Checks that no acknowledged record is lost, and that every record was sent by a syncer.

        `records` are the tape's digests in order. The other two are what the writers noted, as
        positions by digest.
        """
        recorded = set(records)
        for digest, position in acknowledged.items():
            fault = "an acknowledged record is missing from the tape"
            self.require(digest in recorded, fault, position)
        for position, digest in enumerate(records[1:], start=2):  # no syncer writes the first
            self.require(digest in attempted, "a record that no syncer sent", position)


class TornRecordingContinues(Invariant):
    """A recorder continues a truncated tape file after its last complete record."""

    name = "recording goes on"


class MergesAreReproducible(Invariant):
    """Repeated merges of one round give the same bytes, on any process."""

    name = "same bytes from all"


class RunRecovers(Invariant):
    """After all faults and the work they slowed, the run progresses and closes in bounded time."""

    name = "goes on"
