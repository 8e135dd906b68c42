"""What learners' reported durations excuse under rules 3: an old base, and not being awaited.

Like the ledger, it is independent of `decodiloco.protocol`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from decodiloco.config import RunConfig
from decodiloco.fragments.layout import Layout
from decodiloco.store.formats.codecs import tensor_bytes
from streams.event_parts import LineRates
from streams.events import (
    DeltaOffered,
)

SLOWER_UPLOAD_FACTOR = 1.5  # of the fastest upload

AWAITED_CYCLE_SHARE_MAX = 0.5  # of H steps

UPLOADS_AT_ONCE = 2

DOWNLOADS_AT_ONCE = 4


@dataclass(slots=True)
class Durations:
    """Moving averages over the admitted offers of a learner id, and its newest bandwidths."""

    step_seconds: float | None = None
    upload_seconds: float | None = None
    fetch_seconds: float | None = None
    line: LineRates | None = None
    speed: float | None = None  # tokens per second, if it runs a script

    def add(self, offer: DeltaOffered) -> None:
        """Updates the average times and the newest measurements from a learner's submission."""
        self.step_seconds = _average(self.step_seconds, offer.step_seconds)
        self.upload_seconds = _average(self.upload_seconds, offer.upload_seconds)
        for adoption in offer.adopted:
            self.fetch_seconds = _average(self.fetch_seconds, adoption.fetch_seconds)
        self.line = offer.line or self.line  # the bandwidth and latency of its connection
        self.speed = offer.work.speed if offer.work else None


def paced_step_seconds(run: RunConfig, live: Iterable[Durations]) -> float:
    """The step time of the live learner at `pace_quantile`, rounded towards the faster one."""
    known = sorted(durations.step_seconds for durations in live if durations.step_seconds)
    if not known:
        return run.window.step_seconds
    return known[int(run.window.pace_quantile * (len(known) - 1))]


def explained_versions(
    run: RunConfig, offer: DeltaOffered, before: Durations, step_seconds: float
) -> int:
    """How many versions a delta may be behind beyond the usual limit, as its learner is slow.

    A fragment gets a new version once per cycle of `inner_steps` steps. The allowance is the number
    of cycles in twice the time that the learner needs to download a version, step and upload.
    `before` has its earlier average times.
    """
    extra_max = (run.adapt.staleness_versions_max or 0) - run.merge.staleness_versions_max
    cycle_seconds = run.inner_steps * step_seconds
    if extra_max <= 0 or cycle_seconds <= 0:
        return 0
    fetches = [version.fetch_seconds for version in (*offer.adopted, *offer.held)]
    seconds = offer.step_seconds + offer.upload_seconds + max([before.fetch_seconds or 0, *fetches])
    return round(min(extra_max, 2 * seconds / cycle_seconds))


def too_slow_to_await(
    run: RunConfig, layout: Layout, present: Mapping[str, Durations], step_seconds: float
) -> list[str]:
    """The learners for which a merge need not wait, because their connection is too slow.

    Such a learner uploads much more slowly than the fastest one. In addition, an upload takes too
    large a fraction of the `inner_steps` between two merges of a fragment, or its connection cannot
    carry the run's traffic at all.
    """
    uploads = {
        name: durations.upload_seconds
        for name, durations in present.items()
        if durations.upload_seconds
    }
    usual_seconds_max = SLOWER_UPLOAD_FACTOR * min(uploads.values(), default=0.0)
    cycle_fraction_max = AWAITED_CYCLE_SHARE_MAX
    if run.window.overlap != "auto":
        cycle_fraction_max = min(cycle_fraction_max, run.window.overlap / run.fragments)
    slow = []
    for name, seconds in uploads.items():
        if seconds <= usual_seconds_max:
            continue
        is_late = seconds > cycle_fraction_max * run.inner_steps * step_seconds
        if is_late or _is_overloaded(
            present[name].line, run, layout, run.inner_steps * step_seconds
        ):
            slow.append(name)
    return slow


def _is_overloaded(
    line: LineRates | None, run: RunConfig, layout: Layout, cycle_seconds: float
) -> bool:
    """Whether a learner's connection is too slow to move the whole model once per cycle.

    `line` has its measured bytes per second and latency in each direction. Either the bandwidth is
    too low, or more transfers would have to be under way than the learner runs at once.
    """
    if line is None or not cycle_seconds:
        return False
    shapes = layout.shape_counts.items()
    for rate, latency, codec, at_once in (
        (line.up, line.up_latency_seconds, run.codecs.delta, UPLOADS_AT_ONCE),
        (line.down, line.down_latency_seconds, run.codecs.fragment, DOWNLOADS_AT_ONCE),
    ):
        if not rate:  # not measured
            continue
        model_bytes = sum(count * tensor_bytes(codec, shape) for shape, count in shapes)
        needed_rate = model_bytes / cycle_seconds
        # On average so many transfers are under way, sending or waiting for the latency.
        transfers = needed_rate / rate + layout.fragments * latency / cycle_seconds
        if 0 < rate < needed_rate or transfers > min(at_once, layout.fragments):
            return True
    return False


def _average(old: float | None, new: float) -> float:
    return new if old is None else old / 2 + new / 2
