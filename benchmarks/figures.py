"""A measured cost beside its control, and how to time two things fairly."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from statistics import median

Clock = Callable[[], float]


@dataclass(frozen=True, slots=True)
class Figure:
    """A cost of ours, and the same cost of a peer, the script alone or a physical limit.

    Both are in `unit`, and lower is better.
    """

    name: str
    ours: float
    control: float
    unit: str
    control_name: str

    @property
    def ratio(self) -> float:
        return self.ours / self.control

    def __str__(self) -> str:
        ours = f"{format_number(self.ours)} {self.unit}".strip()
        control = f"{format_number(self.control)} {self.unit}".strip()
        return f"{self.name}: {ours}; {self.control_name}: {control}; ratio {self.ratio:.3g}"


def format_number(value: float) -> str:
    """Formats a number with at least three significant digits."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def seconds_of(work: Callable[[], object], clock: Clock = time.perf_counter) -> float:
    begun = clock()
    work()
    return clock() - begun


def median_seconds(works: Mapping[str, Callable[[], object]], repeats: int) -> dict[str, float]:
    """Times the functions in turns after one warm-up each, so that other load affects all alike."""
    for work in works.values():
        work()
    seconds: dict[str, list[float]] = {name: [] for name in works}
    for _ in range(repeats):
        for name, work in works.items():
            seconds[name].append(seconds_of(work))
    return {name: median(repeated) for name, repeated in seconds.items()}
