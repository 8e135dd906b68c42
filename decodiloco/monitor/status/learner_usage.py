"""What each learner has spent: its time, and the bytes that it has moved. Pure.

`count_time` counts the time of each learner, and how much of it went into steps: the basis of
goodput.

`TrafficMeter` has the bytes that a learner reports it has moved, and their recent rate. The
counters are the learner's own claim: they are only shown, and may jump or fall.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from decodiloco.config.times import PROBLEM_RECENT_SECONDS, RATE_WINDOW_SECONDS
from decodiloco.protocol.state import Learner, RunState
from streams.event_parts import Traffic
from streams.events import Event, LearnerJoined, LearnerLeft

# For more reports for the traffic rate of a learner; then: the window before no longer counts.
TRAFFIC_WINDOW_SECONDS = 300.0

KINDS: Mapping[str, tuple[str, ...]] = {
    "up": ("deltas", "checkpoints"),
    "down": ("patches", "versions", "checkpoints"),
}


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


def bytes_by_kind(traffic: Traffic) -> dict[tuple[str, str], int]:
    """The counters by direction and kind."""
    return {
        (direction, kind): getattr(traffic, f"{kind}_{direction}")
        for direction, kinds in KINDS.items()
        for kind in kinds
    }


class TrafficSample(NamedTuple):
    """The bytes of all kinds that were reported at a time of the tape."""

    seconds: float
    up_bytes: int
    down_bytes: int


@dataclass(frozen=True, slots=True)
class TrafficMeter:
    """Three reports of one incarnation. The rate is that from `oldest` to `newest`.

    `middle` replaces `oldest` once it is a window old, so the rate covers one to two windows.
    What was moved before the first report, such as the model at the join, is in no rate.
    """

    oldest: TrafficSample
    middle: TrafficSample
    newest: TrafficSample


def add_report(meter: TrafficMeter | None, traffic: Traffic, now_seconds: float) -> TrafficMeter:
    """The meter after a report. It starts again if a sum or the leader's clock went back."""
    counts = bytes_by_kind(traffic)
    up, down = (sum(counts[way, kind] for kind in KINDS[way]) for way in ("up", "down"))
    sample = TrafficSample(now_seconds, up, down)
    if meter is None or any(new < old for new, old in zip(sample, meter.newest, strict=True)):
        return TrafficMeter(sample, sample, sample)
    if now_seconds - meter.middle.seconds >= TRAFFIC_WINDOW_SECONDS:
        return TrafficMeter(meter.middle, sample, sample)
    return TrafficMeter(meter.oldest, meter.middle, sample)


def traffic_report(traffic: Traffic, meter: TrafficMeter | None) -> dict[str, float | None]:
    """The key `traffic` of a learner's status. The rates are None while it is too early."""
    up = down = None
    if meter and (seconds := meter.newest.seconds - meter.oldest.seconds) >= RATE_WINDOW_SECONDS:
        up = (meter.newest.up_bytes - meter.oldest.up_bytes) / seconds
        down = (meter.newest.down_bytes - meter.oldest.down_bytes) / seconds
    counts = {f"{kind}_{way}": count for (way, kind), count in bytes_by_kind(traffic).items()}
    return {**counts, "up_bytes_per_second": up, "down_bytes_per_second": down}
