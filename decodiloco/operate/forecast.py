"""Forecasts what becomes of a learner's work on a given connection. Pure.

It assumes that a learner on a fast connection sets the pace, at the same step time. Durations are
in steps; H steps are one cycle of all fragments. Factors without a name are fitted to synthetic
runs.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from decodiloco.config import RunConfig
from decodiloco.fragments.layout import Layout
from decodiloco.health.merged_share import UNBOUNDED_SHARE
from decodiloco.protocol.bandwidth import (
    REVIEW_ROUNDS_MIN,
    SLOW_REVIEWS,
    Line,
    NetworkLoad,
    TrafficSettings,
    fit_connection,
)
from decodiloco.protocol.pace import UPLOADS_AT_ONCE, closing_seconds_max
from streams.event_parts import LineRates


@dataclass(frozen=True, slots=True)
class LearnerSpeeds:
    """`up` and `down` are bytes per second; a message and a request come on top of a transfer."""

    step_seconds: float
    up: float
    down: float
    message_seconds: float = 0.0
    merge_seconds: float = 0.0
    put_seconds: float = 0.0
    read_seconds: float = 0.0
    coding_seconds: float = 0.0  # of one fragment, up and down

    @property
    def fixed_seconds(self) -> float:
        """From a copy to its merged version, without the bytes."""
        requests = 2 * self.message_seconds + self.put_seconds + self.read_seconds
        return requests + self.merge_seconds + self.coding_seconds

    def line(self, opened: RunConfig, layout: Layout) -> Line:
        """These speeds as the run's syncer would see them."""
        rates = LineRates(
            up=math.ceil(self.up),
            down=math.ceil(self.down),
            up_latency_seconds=self.put_seconds,
            down_latency_seconds=self.read_seconds,
        )
        return Line.of(rates, opened, layout, self.step_seconds)


@dataclass(frozen=True, slots=True)
class Forecast:
    """`load` is that of the settings in force, `settled_load` that of the `settled` ones.

    `round_share`: of the rounds, those that the learner takes part in. `overwritten_share` and
    `merged_share`: of its work in the whole run.
    """

    load: NetworkLoad
    settled: TrafficSettings
    settled_load: NetworkLoad
    round_share: float
    overwritten_share: float
    merged_share: float

    @property
    def falls_behind(self) -> bool:
        """Uploads can be skipped, but patches cannot."""
        return self.settled_load.down > 1

    @property
    def bound(self) -> str | None:
        """What holds the learner back, in the words of `status`."""
        if self.falls_behind:
            return "line down"
        if self.settled_load.up > 1:
            return "line up"
        if self.merged_share >= UNBOUNDED_SHARE:
            return None
        is_overwritten = 2 * self.overwritten_share > 1 - self.merged_share
        return "overwrite" if is_overwritten else "run length"


def settled_settings(
    opened: RunConfig,
    layout: Layout,
    now: TrafficSettings,
    speeds: LearnerSpeeds,
    steps: float | None,
) -> TrafficSettings:
    """The settings that a run goes to from `now`, if this connection is the one that it fits."""
    line = speeds.line(opened, layout)
    load = now.load(layout, line)
    if max(load.up, load.down) <= 1:
        return now
    run_steps = steps if opened.end.tokens else None  # a run knows no other length
    fitted = fit_connection(opened, layout, line, run_steps)
    # `now` may fit a slower connection.
    return max(now, fitted, key=lambda settings: settings.cost)


def forecast(
    opened: RunConfig,
    layout: Layout,
    now: TrafficSettings,
    speeds: LearnerSpeeds,
    steps: float | None,
) -> Forecast:
    """Forecasts a learner that takes `steps` until the closing pass; None for the steady state."""
    settled = settled_settings(opened, layout, now, speeds, steps)
    line = speeds.line(opened, layout)
    first = now.load(layout, line)
    load = settled.load(layout, line)
    if steps is None:
        kept = _kept_share(opened, layout, settled, speeds)
        overwritten = 1 - kept
        merged = kept if load.down <= 1 else 0.0
    else:
        overwritten, merged = _whole_run(opened, layout, (now, settled), speeds, steps)
    return Forecast(first, settled, load, _round_share(load), overwritten, merged)


def learner_steps(run: RunConfig, step_tokens: float, learners: int) -> float | None:
    """The steps of one learner until the nearer end of the run; None if it has no end."""
    ends = []
    if run.end.tokens is not None:
        ends.append(run.end.tokens / (learners * step_tokens))
    if run.end.steps is not None:
        ends.append(run.end.steps * run.inner_steps / run.fragments)
    return min(ends, default=None)


def _whole_run(
    run: RunConfig,
    layout: Layout,
    settings: tuple[TrafficSettings, TrafficSettings],
    speeds: LearnerSpeeds,
    steps: float,
) -> tuple[float, float]:
    """The fractions of a learner's steps that are overwritten, and that are merged.

    `settings` are those that the run begins with, and those that it settles at.
    """
    first, settled = settings
    review_steps = math.ceil(REVIEW_ROUNDS_MIN / layout.fragments) * first.inner_steps
    early = min(steps, (SLOW_REVIEWS + 0.5) * review_steps)  # until the settings change
    last = settled if early < steps else first
    line = speeds.line(run, layout)
    load = last.load(layout, line)
    # Downloads fall behind under the first settings, and catch up with what the last ones leave.
    backlog = max(0.0, first.load(layout, line).down - 1) * early
    behind = max(0.0, backlog + (load.down - 1) * (steps - early))
    if backlog:
        early = min(steps, early + backlog / max(1e-9, 1 - load.down))
    kept_first = _kept_share(run, layout, first, speeds)
    kept = _kept_share(run, layout, last, speeds)
    counted = kept_first * early + kept * (steps - early)
    # The learner trains on while the closing pass uploads every fragment, one after the other.
    # On average, the last copy of a fragment is half of that time old.
    up = load.up * last.inner_steps
    down = load.down * last.inner_steps
    closed = run.model_copy(update={"inner_steps": last.inner_steps})
    limit = closing_seconds_max(closed, speeds.step_seconds) / speeds.step_seconds
    closing = min(up, limit)
    queued = (UPLOADS_AT_ONCE * up + down) / layout.fragments + _fixed_steps(speeds)
    trained = steps + closing + queued + behind
    merged = counted + (closing - up / 2) * (1.0 if closing > up / 2 else kept)
    if load.down > 1:  # it offers ever more rarely, and at last its offers are too old
        versions = run.adapt.staleness_versions_max or run.merge.staleness_versions_max
        too_old = 0.75 * versions * last.inner_steps / (1 - 1 / load.down)
        merged = min(counted / math.sqrt(load.down), too_old)
    elif run.adoption.carry:
        merged += 0.6 * min(behind, limit) - max(0.0, behind - limit)
    return (steps - counted) / trained, max(0.0, merged) / trained


def _round_share(load: NetworkLoad) -> float:
    worst = max(load.up, load.down)
    return 1.0 if worst <= 1 else 0.85 / worst


def _kept_share(
    run: RunConfig, layout: Layout, settings: TrafficSettings, speeds: LearnerSpeeds
) -> float:
    """The fraction of the work that adoption does not overwrite, in the steady state."""
    if run.adoption.carry:
        return 1.0
    load = settings.load(layout, speeds.line(run, layout))
    if load.down > 1:
        return 0.15 / load.down
    # From a copy to the adoption of its merge, in cycles. On a full link an upload waits for one.
    uploads = UPLOADS_AT_ONCE if load.up > 1 else 1
    away = (uploads * load.up + (1 + load.down / 2) * load.down) / layout.fragments
    away += _fixed_steps(speeds) / settings.inner_steps
    # An offer that misses its round joins the next one, with the steps since the last adoption.
    return _round_share(load) * max(0.65 if load.up > 1 else 0.1, 1 - away)


def _fixed_steps(speeds: LearnerSpeeds) -> float:
    """A copy waits half a step for its round, and a version half a step for its boundary."""
    return 1 + speeds.fixed_seconds / speeds.step_seconds
