"""Derives vector clocks from a tape: what the sender of each event had seen. Pure.

A learner's message carries `seen`, the last position that it had folded, and its `learner_step`.
The syncer has seen all earlier events.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from streams.envelope import Envelope
from streams.events import DeltaOffered, LearnerJoined, LearnerLeft

Steps = Mapping[str, int]


@dataclass(frozen=True, slots=True)
class VectorClock:
    """The last tape position, and the step of each learner, that an event's sender had seen."""

    seen: int
    steps: Steps

    def is_before(self, other: VectorClock) -> bool:
        """Whether the other sender had seen everything that this one had."""
        return self.seen <= other.seen and all(
            step <= other.steps.get(name, 0) for name, step in self.steps.items()
        )

    def __str__(self) -> str:
        steps = " ".join(f"{name}:{self.steps[name]}" for name in sorted(self.steps))
        return f"@{self.seen} {steps}".rstrip()


@dataclass(slots=True)
class VectorClocks:
    """Computes the clocks of a tape's records, given in order from the first."""

    _steps_at: list[Steps] = field(default_factory=lambda: [{}])
    _steps_by_learner: dict[str, Steps] = field(default_factory=dict)

    def add(self, envelope: Envelope) -> VectorClock:
        """The clock of this event."""
        assert envelope.position == len(self._steps_at), "clocks need every event, in order"
        event = envelope.event
        before = self._steps_at[-1]
        match event:
            case LearnerJoined() | LearnerLeft() | DeltaOffered():
                seen = min(event.seen, envelope.position - 1)
                steps = dict(self._steps_at[seen])
                _take_maximum(steps, self._steps_by_learner.get(event.learner, {}))
                _take_maximum(steps, {event.learner: event.learner_step})
                self._steps_by_learner[event.learner] = steps
                known = dict(before)
                _take_maximum(known, steps)
                self._steps_at.append(known)
                return VectorClock(seen, steps)
            case _:
                self._steps_at.append(before)
                return VectorClock(envelope.position - 1, before)


def _take_maximum(steps: dict[str, int], others: Steps) -> None:
    for name, step in others.items():
        steps[name] = max(step, steps.get(name, 0))
