"""Computes the fraction of their uptime that learners spent stepping.

Uptime excludes the time in which a process was dead, joining or paused by us. The part of a gap
between steps that exceeds the pace is a stall, and faster steps do not offset it.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

EDGES = (1.1, 1.5, 2.0, 3.0, 5.0, 10.0, 20.0, 50.0)
"""Upper edges of the histogram's bins, in paces; the last bin has none."""

Pauses = Sequence[tuple[float, float]]


@dataclass(frozen=True, slots=True)
class Stepping:
    """Statistics of the gaps between steps."""

    steps: int
    uptime_seconds: float
    stalled_seconds: float
    longest_gap_seconds: float
    histogram: tuple[int, ...]

    @property
    def share(self) -> float:
        """The fraction of uptime without stalls; 1 if there was no uptime."""
        if self.uptime_seconds == 0:
            return 1.0
        return 1.0 - self.stalled_seconds / self.uptime_seconds


def steps_by_incarnation(entries: Iterable[Mapping[str, object]]) -> list[list[float]]:
    """Splits a slot's journal into the step times of each incarnation."""
    incarnations: list[list[float]] = []
    for entry in entries:
        if "pid" in entry:
            incarnations.append([])
        elif "finished" not in entry and "left" not in entry and incarnations:
            moment = entry["at"]
            assert isinstance(moment, float)
            incarnations[-1].append(moment)
    return incarnations


def gaps_of(times: Sequence[float], pauses: Pauses) -> list[float]:
    """The seconds between step starts, minus the time in which the process was paused."""
    gaps = []
    for begin, end in itertools.pairwise(times):
        stopped = sum(max(0.0, min(end, to) - max(begin, since)) for since, to in pauses)
        gaps.append(max(0.0, end - begin - stopped))
    return gaps


def stepping(gaps: Sequence[float], pace_seconds: float) -> Stepping:
    counts = [0] * (len(EDGES) + 1)
    for gap in gaps:
        counts[sum(gap > edge * pace_seconds for edge in EDGES)] += 1
    return Stepping(
        steps=len(gaps),
        uptime_seconds=sum(gaps),
        stalled_seconds=sum(max(0.0, gap - pace_seconds) for gap in gaps),
        longest_gap_seconds=max(gaps, default=0.0),
        histogram=tuple(counts),
    )


def bins(pace_seconds: float) -> list[str]:
    """The labels of the histogram's bins."""
    edges = [f"{edge * pace_seconds:.2f}" for edge in EDGES]
    names = [f"to {edges[0]} s"]
    names += [f"{low} to {high} s" for low, high in itertools.pairwise(edges)]
    return [*names, f"over {edges[-1]} s"]
