"""The time of each learner, and how much of it went into steps: the basis of goodput. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from decodiloco.config.times import PROBLEM_RECENT_SECONDS
from decodiloco.protocol.state import Learner, RunState
from streams.events import Event, LearnerJoined, LearnerLeft


@dataclass(slots=True)
class ActivePeriod:
    """The time from a learner's join until it leaves in order or, if it dies, joins again."""

    began_seconds: float
    step: int  # the last one that is counted in `busy_seconds`
    busy_seconds: float = 0.0
    ended_seconds: float | None = None
    is_down: bool = False  # it failed, or was lost or quarantined, at `ended_seconds`

    def last_seconds(self, now_seconds: float) -> float:
        """A machine that never returns must not lower the goodput of the others for ever."""
        if self.ended_seconds is None:
            return now_seconds
        if self.is_down:
            return min(now_seconds, self.ended_seconds + PROBLEM_RECENT_SECONDS)
        return self.ended_seconds


Periods = dict[str, list[ActivePeriod]]


def count_time(periods: Periods, event: Event, state: RunState, now_seconds: float) -> None:
    """Takes any event, with the state after it."""
    learner = state.learners.get(getattr(event, "learner", ""))
    if learner is None:
        return
    own = periods.setdefault(learner.id, [])
    if isinstance(event, LearnerJoined):
        if own and (own[-1].is_down or own[-1].ended_seconds is None):
            own[-1].ended_seconds, own[-1].is_down = now_seconds, False
        own.append(ActivePeriod(now_seconds, learner.learner_step))
    period = own[-1]
    _count_steps(period, learner, now_seconds)
    if learner.status == "live":  # any message revives a lost learner
        period.ended_seconds, period.is_down = None, False
    elif isinstance(event, LearnerLeft) and event.reason != "failed":
        period.ended_seconds, period.is_down = now_seconds, False
        if not state.live_learners:  # the run is stopped, so nobody is missing from it
            for *_, last in periods.values():
                last.ended_seconds, last.is_down = last.last_seconds(now_seconds), False
    elif period.ended_seconds is None:
        period.ended_seconds, period.is_down = now_seconds, True


def total(periods: list[ActivePeriod], now_seconds: float) -> tuple[float, float]:
    """The seconds in steps, and all seconds."""
    lengths = (each.last_seconds(now_seconds) - each.began_seconds for each in periods)
    return sum(each.busy_seconds for each in periods), sum(lengths)


def _count_steps(period: ActivePeriod, learner: Learner, now_seconds: float) -> None:
    """The step time is an estimate; the limit keeps a high one from making up for downtime."""
    if learner.learner_step > period.step:
        seconds = (learner.learner_step - period.step) * (learner.step_seconds or 0.0)
        seconds_max = max(0.0, now_seconds - period.began_seconds)
        period.busy_seconds = min(period.busy_seconds + seconds, seconds_max)
        period.step = learner.learner_step
