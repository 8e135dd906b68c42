"""The values that a tracker gets: one point per merge and per evaluation.

They depend on the tape alone, so a point that is sent again after a crash is identical.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from decodiloco.monitor.metrics.values import RunCounters
from decodiloco.monitor.rounds import RoundFold, RoundRecord
from decodiloco.protocol.state import RunState
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.events import EvaluationReported, FragmentMerged

TOTALS = "offers/refused", "offers/left_out", "learners/lost"  # the metrics of these names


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
        self._counters, self._rounds = RunCounters(opening), RoundFold()
        self.state = self._counters.state
        self.evaluated_step: int | None = None
        self._progress: deque[tuple[float, int]] = deque(maxlen=len(opening.fragments) + 1)

    def apply(self, envelope: Envelope) -> TrackedPoint | None:
        """Raises ChainBroken if the event does not follow the previous one."""
        self._counters.apply(envelope)
        before, self.state = self.state, self._counters.state
        event, now = envelope.event, envelope.time_seconds
        if (record := self._rounds.apply(envelope)) and isinstance(event, FragmentMerged):
            values = self._merge_values(event, record) | _losses(before, event) | self._rate(now)
            return TrackedPoint(envelope.position, event.step, now, values)
        if isinstance(event, EvaluationReported):
            self.evaluated_step = max(event.step, self.evaluated_step or 0)
            values = {f"held_out_loss/{event.speaker}": event.loss}
            if self.state.config.evaluates_reward:
                values[f"held_out_score/{event.speaker}"] = -event.loss
            return TrackedPoint(envelope.position, event.step, now, values)
        return None

    def _merge_values(self, merge: FragmentMerged, record: RoundRecord) -> dict[str, float]:
        counts = self._counters.counts
        return {
            "train/tokens": self.state.tokens,
            "learners/live": len(self.state.live_learners),
            "round/contributions": len(merge.contributions),
            "round/quorum_seconds": record.quorum_seconds or 0.0,
            "round/grace_seconds": record.grace_seconds or 0.0,
            "round/merge_seconds": merge.merge_seconds,
            f"outer_gradient_norm/{merge.fragment}": merge.outer_gradient_norm,
            **{key: sum(counts.get(key.replace("/", "_"), {}).values()) for key in TOTALS},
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
