"""Invariants of a run's end, and of a simulated world as a whole."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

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

_TRAINING = DeltaOffered | FragmentMerged | LearnerJoined | RoundOpened | RunClosing | WindowClosed


class ClosedWithCurrentState(Invariant):
    """RunClosed names the current versions, step and tokens; no training event follows it."""

    name = "closed as it stood"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event, position = envelope.event, envelope.position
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
        """Compares the tape's digests, in order, with the writers' own logs (digest: position)."""
        recorded = set(records)
        for digest, position in acknowledged.items():
            fault = "an acknowledged record is missing from the tape"
            self.require(digest in recorded, fault, position)
        for position, digest in enumerate(records[1:], 2):
            self.require(digest in attempted, "a record that no syncer sent", position)


class TornRecordingContinues(Invariant):
    """A recorder continues a truncated tape file after its last complete record."""

    name = "recording goes on"


class MergesAreReproducible(Invariant):
    """Repeated merges of one round give the same bytes, on any process."""

    name = "same bytes from all"


class RunRecovers(Invariant):
    """After all faults end, the run makes progress and closes within a bounded time."""

    name = "goes on"
