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
        """These speeds as a `Line`: the connection as the syncer describes it in its plans."""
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
        """What keeps the learner's work from being merged, as `status` words it; None if little.

        "line down" and "line up" are a connection that is too slow (a load above 1). Otherwise the
        unmerged work is mostly overwritten by merges, or else lost at the end of a short run.
        """
        if self.falls_behind:
            return "line down"
        if self.settled_load.up > 1:
            return "line up"
        if self.merged_share >= UNBOUNDED_SHARE:
            return None
        unmerged_share = 1 - self.merged_share
        is_mostly_overwritten = self.overwritten_share > unmerged_share / 2
        return "overwrite" if is_mostly_overwritten else "run length"


def settled_settings(
    opened: RunConfig,
    layout: Layout,
    current: TrafficSettings,
    speeds: LearnerSpeeds,
    steps: float | None,
) -> TrafficSettings:
    """Predicts the codecs and `inner_steps` to which the syncer adapts a run for this learner.

    The `current` settings stay if its connection keeps up with them, which a load of at most 1
    means. `opened` are the settings at the run's creation, and `steps` the learner's in the whole
    run.
    """
    line = speeds.line(opened, layout)
    load = current.load(layout, line)
    if max(load.up, load.down) <= 1:
        return current
    run_steps = steps if opened.end.tokens else None  # the syncer uses only an end in tokens
    fitted = fit_connection(opened, layout, line, run_steps)
    # The run may already be fitted to a slower connection, and then stays so.
    return max(current, fitted, key=lambda settings: settings.cost)


def forecast(
    opened: RunConfig,
    layout: Layout,
    current: TrafficSettings,
    speeds: LearnerSpeeds,
    steps: float | None,
) -> Forecast:
    """Forecasts how much of a learner's work is merged, given the speeds of its connection.

    `steps` are those that it makes until the run closes; None asks for the steady state. `opened`
    are the settings at the run's creation, and `current` the codecs and `inner_steps` in force. A
    load is the time of a cycle's transfers over the time of its steps.
    """
    settled = settled_settings(opened, layout, current, speeds, steps)
    line = speeds.line(opened, layout)
    first = current.load(layout, line)
    load = settled.load(layout, line)
    if steps is None:
        surviving = _surviving_fraction(opened, layout, settled, speeds)
        overwritten = 1 - surviving
        merged = surviving if load.down <= 1 else 0.0  # else it falls ever further behind
    else:
        overwritten, merged = _whole_run(opened, layout, (current, settled), speeds, steps)
    return Forecast(first, settled, load, _round_share(load), overwritten, merged)


def learner_steps(run: RunConfig, step_tokens: float, learners: int) -> float | None:
    """The steps of one learner until the nearer end of the run; None if it has no end.

    The config's `end.steps` counts merges, of which `fragments` come in every `inner_steps` steps.
    """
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
    """Estimates the fractions of a learner's steps that are overwritten, and that are merged.

    A step is overwritten if merged weights replace its result before it was submitted. `settings`
    are those that the run begins with, and those that it adapts to. A load is the time of a cycle's
    transfers over that of its steps, so above 1 the link falls behind. All durations are in steps,
    and the bare factors are fitted to synthetic runs.
    """
    first, settled = settings
    # The syncer reviews the load every few rounds, and adapts after SLOW_REVIEWS slow ones.
    review_steps = math.ceil(REVIEW_ROUNDS_MIN / layout.fragments) * first.inner_steps
    early_steps = min(steps, (SLOW_REVIEWS + 0.5) * review_steps)  # until the settings change
    last = settled if early_steps < steps else first
    line = speeds.line(run, layout)
    load = last.load(layout, line)
    # Downloads fall behind under the first settings, and catch up with what the last ones leave.
    backlog = max(0.0, first.load(layout, line).down - 1) * early_steps
    behind_steps = max(0.0, backlog + (load.down - 1) * (steps - early_steps))
    if backlog:
        early_steps = min(steps, early_steps + backlog / max(1e-9, 1 - load.down))
    surviving_first = _surviving_fraction(run, layout, first, speeds)
    surviving = _surviving_fraction(run, layout, last, speeds)
    surviving_steps = surviving_first * early_steps + surviving * (steps - early_steps)
    # The learner trains on while the closing pass uploads every fragment, one after the other.
    # On average, the last copy of a fragment is half of that time old.
    up = load.up * last.inner_steps  # the steps that an upload of all fragments takes
    down = load.down * last.inner_steps
    closed = run.model_copy(update={"inner_steps": last.inner_steps})
    # The closing pass waits at most so many steps for this learner.
    limit = closing_seconds_max(closed, speeds.step_seconds) / speeds.step_seconds
    closing = min(up, limit)
    # It also trains while the transfers that are under way at the end complete.
    queued = (UPLOADS_AT_ONCE * up + down) / layout.fragments + _fixed_steps(speeds)
    trained = steps + closing + queued + behind_steps
    added_steps = closing - up / 2  # negative if the pass ends before half of the uploads
    merged = surviving_steps + added_steps * (1.0 if closing > up / 2 else surviving)
    if load.down > 1:  # it submits ever more rarely, and at last its deltas are too old
        versions = run.adapt.staleness_versions_max or run.merge.staleness_versions_max
        # It lags by 1 - 1 / load.down more with each step, until that exceeds so many versions.
        too_old = 0.75 * versions * last.inner_steps / (1 - 1 / load.down)
        merged = min(surviving_steps / math.sqrt(load.down), too_old)
    elif run.adoption.carry:  # steps made while it catches up are merged in part
        merged += 0.6 * min(behind_steps, limit) - max(0.0, behind_steps - limit)
    return (steps - surviving_steps) / trained, max(0.0, merged) / trained


def _round_share(load: NetworkLoad) -> float:
    worst = max(load.up, load.down)
    return 1.0 if worst <= 1 else 0.85 / worst


def _surviving_fraction(
    run: RunConfig, layout: Layout, settings: TrafficSettings, speeds: LearnerSpeeds
) -> float:
    """Estimates the fraction of a learner's steps that merged weights do not overwrite.

    It holds for the steady state. With `adoption.carry`, a learner keeps all its progress. A load
    is the time of a cycle's transfers over that of its steps, so above 1 the link falls behind. The
    bare factors are fitted to synthetic runs.
    """
    if run.adoption.carry:
        return 1.0
    load = settings.load(layout, speeds.line(run, layout))
    if load.down > 1:
        return 0.15 / load.down
    # The steps from the copy of a fragment until its merge is applied are overwritten. That time
    # is computed in cycles. On a full link, an upload also waits for the one before it.
    uploads = UPLOADS_AT_ONCE if load.up > 1 else 1
    away_cycles = (uploads * load.up + (1 + load.down / 2) * load.down) / layout.fragments
    away_cycles += _fixed_steps(speeds) / settings.inner_steps
    # A delta that misses its round joins the next one, so some steps always survive.
    surviving_min = 0.65 if load.up > 1 else 0.1
    return _round_share(load) * max(surviving_min, 1 - away_cycles)


def _fixed_steps(speeds: LearnerSpeeds) -> float:
    """A copy waits half a step for its round, and a version half a step for its boundary."""
    return 1 + speeds.fixed_seconds / speeds.step_seconds
