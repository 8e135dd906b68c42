"""The values that a tracker gets: one point per merge and per evaluation.

They depend on the tape alone, so a point that is sent again after a crash is identical.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass

from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.state import RunState
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.events import (
    DeltaRefused,
    EvaluationReported,
    FragmentMerged,
    LearnerLost,
    MergeAbandoned,
    WindowClosed,
)


@dataclass(frozen=True, slots=True)
class TrackedPoint:
    """Finite values at a syncer step. Positions increase; steps do not, as evaluations lag."""

    position: int
    step: int
    time_seconds: float
    values: dict[str, float]


class PointFold:
    """Folds a tape from its first event."""

    def __init__(self, opening: Opening) -> None:
        self.state = initial_state(opening)
        self.evaluated_step: int | None = None
        self._waits: dict[int, tuple[float, float]] = {}
        self._totals = Counter({"offers/refused": 0, "offers/left_out": 0, "learners/lost": 0})
        self._progress: deque[tuple[float, int]] = deque(maxlen=len(opening.fragments) + 1)

    def apply(self, envelope: Envelope) -> TrackedPoint | None:
        """Raises ChainBroken if the event does not follow the previous one."""
        before, self.state = self.state, fold(self.state, envelope)
        event, now = envelope.event, envelope.time_seconds
        match event:
            case WindowClosed():
                quorum, grace = self._waits.get(event.round, (0.0, 0.0))
                grace += max(0.0, event.waited_seconds - event.quorum_seconds)
                self._waits[event.round] = quorum + event.quorum_seconds, grace
            case FragmentMerged():
                self._totals["offers/left_out"] += len(event.left_out)
                values = self._merge_values(event) | _losses(before, event) | self._rate(now)
                return TrackedPoint(envelope.position, event.step, now, values)
            case EvaluationReported():
                self.evaluated_step = max(event.step, self.evaluated_step or 0)
                values = {f"held_out_loss/{event.speaker}": event.loss}
                return TrackedPoint(envelope.position, event.step, now, values)
            case MergeAbandoned():
                self._totals["offers/left_out"] += len(event.left_out)
            case DeltaRefused():
                self._totals["offers/refused"] += 1
            case LearnerLost():
                self._totals["learners/lost"] += 1
        return None

    def _merge_values(self, merge: FragmentMerged) -> dict[str, float]:
        quorum_seconds, grace_seconds = self._waits.pop(merge.round)
        return {
            "train/tokens": self.state.tokens,
            "learners/live": len(self.state.live_learners),
            "round/contributions": len(merge.contributions),
            "round/quorum_seconds": quorum_seconds,
            "round/grace_seconds": grace_seconds,
            "round/merge_seconds": merge.merge_seconds,
            f"outer_gradient_norm/{merge.fragment}": merge.outer_gradient_norm,
            **self._totals,
        }

    def _rate(self, now_seconds: float) -> dict[str, float]:
        """Tokens a second over as many merges as there are fragments."""
        self._progress.append((now_seconds, self.state.tokens))
        seconds, tokens = self._progress[0]
        if now_seconds <= seconds:
            return {}
        return {"train/tokens_per_second": (self.state.tokens - tokens) / (now_seconds - seconds)}


def _losses(before: RunState, merge: FragmentMerged) -> dict[str, float]:
    """The newest loss of each contributor that has a finite one, and their mean."""
    learners = (before.learners[before.offers[each].learner] for each in merge.contributions)
    losses = {f"learner_loss/{each.id}": each.loss for each in learners if each.loss is not None}
    if losses:
        losses["train/loss"] = sum(loss / len(losses) for loss in losses.values())
    return losses
