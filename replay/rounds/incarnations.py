"""Folds events to one record per incarnation of a learner. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from replay.rounds.records import Stamped
from streams.envelope import Envelope
from streams.events import (
    CheckpointStored,
    DeltaOffered,
    DeltaRefused,
    LearnerJoined,
    LearnerLeft,
    LearnerLost,
)

IncarnationEvent = DeltaOffered | DeltaRefused | CheckpointStored | LearnerLeft | LearnerLost


@dataclass(slots=True)
class IncarnationRecord:
    """A learner from one join on. It is `replaced` if its id joined again while it was live."""

    joined: Stamped[LearnerJoined]
    status: Literal["live", "left", "lost", "quarantined", "replaced"] = "live"
    reason: str = ""
    ended_seconds: float | None = None
    times_lost: int = 0
    inner_steps: int = 0
    tokens: int = 0

    def apply(self, event: IncarnationEvent, time_seconds: float) -> None:
        if isinstance(event, DeltaOffered | LearnerLeft):
            start = self.joined.event
            self.inner_steps = max(self.inner_steps, event.learner_step - start.learner_step)
            self.tokens = max(self.tokens, event.tokens_trained - start.tokens_trained)
        match event:
            case LearnerLeft():
                self.status, self.reason, self.ended_seconds = "left", event.reason, time_seconds
            case LearnerLost(reason="quarantined"):
                self.status, self.reason = "quarantined", event.why
                self.ended_seconds = time_seconds
            case LearnerLost():
                self.status, self.reason, self.ended_seconds = "lost", event.reason, time_seconds
                self.times_lost += 1
            case _ if self.status == "lost":  # any message revives a lost learner
                self.status, self.reason, self.ended_seconds = "live", "", None


class IncarnationFold:
    """`records` are in the order of their joins."""

    def __init__(self) -> None:
        self.records: list[IncarnationRecord] = []
        self._newest: dict[str, IncarnationRecord] = {}

    def apply(self, envelope: Envelope) -> None:
        event, now = envelope.event, envelope.time_seconds
        if isinstance(event, IncarnationEvent):
            record = self._newest.get(event.learner)
            if record is not None and record.joined.position == event.incarnation:
                record.apply(event, now)
        elif isinstance(event, LearnerJoined):
            before = self._newest.get(event.learner)
            if before is not None and before.status == "live":
                before.status, before.ended_seconds = "replaced", now
            self.records.append(IncarnationRecord(Stamped(envelope.position, now, event)))
            self._newest[event.learner] = self.records[-1]
