"""The bytes that a learner reports it has moved, and their recent rate. Pure.

The counters are the learner's own claim: they are only shown, and may jump or fall.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from decodiloco.config.times import RATE_WINDOW_SECONDS, TRAFFIC_WINDOW_SECONDS
from streams.event_parts import Traffic

KINDS: Mapping[str, tuple[str, ...]] = {
    "up": ("deltas", "checkpoints"),
    "down": ("patches", "versions", "checkpoints"),
}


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
