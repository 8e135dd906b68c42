"""Timing helpers, and measured figures with their units and targets."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from statistics import median
from typing import Any, Literal

REPEATS = 5

Clock = Callable[[], float]
Side = Literal["at least", "at most"]


@dataclass(frozen=True, slots=True)
class Target:
    side: Side
    value: float

    def met_by(self, value: float) -> bool:
        return value >= self.value if self.side == "at least" else value <= self.value


@dataclass(frozen=True, slots=True)
class Figure:
    """One measured number. `detail` has its background, such as the times behind a ratio."""

    name: str
    value: float
    unit: str
    target: Target | None = None
    detail: str = ""

    @property
    def met(self) -> bool | None:
        """Whether the target is met; None where there is none."""
        return None if self.target is None else self.target.met_by(self.value)

    def __str__(self) -> str:
        line = f"{self.name:<58} {format_number(self.value):>10} {self.unit:<12}"
        if self.target is not None:
            verdict = "met" if self.met else "MISSED"
            line += f" {self.target.side} {format_number(self.target.value)}: {verdict}"
        return f"{line}  {self.detail}".rstrip()

    def as_json(self) -> dict[str, Any]:
        return asdict(self) | {"met": self.met}


def at_least(value: float) -> Target:
    return Target("at least", value)


def at_most(value: float) -> Target:
    return Target("at most", value)


def format_number(value: float) -> str:
    """Formats a number with at least three significant digits."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def rate_of(
    name: str, unit: str, amount: float, work: Callable[[], object], target: Target | None = None
) -> Figure:
    """`amount` per second in the fastest repeat, which other load disturbed least."""
    return Figure(name, amount / min(seconds_of(work) for _ in range(REPEATS)), unit, target)


def seconds_of(work: Callable[[], object], clock: Clock = time.perf_counter) -> float:
    begun = clock()
    work()
    return clock() - begun


def interleaved(
    works: Mapping[str, Callable[[], object]],
    repeats: int = REPEATS,
    clock: Clock = time.perf_counter,
) -> dict[str, Timings]:
    """Times the functions in turns after one warm-up each, so that other load affects all alike.

    Use `time.process_time` as the clock for single-threaded functions that never wait.
    """
    for work in works.values():
        work()
    results: dict[str, list[float]] = {name: [] for name in works}
    for _ in range(repeats):
        for name, work in works.items():
            results[name].append(seconds_of(work, clock))
    return {name: Timings(tuple(each)) for name, each in results.items()}


@dataclass(frozen=True, slots=True)
class Timings:
    """The seconds of each repeat, in order."""

    seconds: tuple[float, ...]

    @property
    def least(self) -> float:
        return min(self.seconds)

    def over(self, other: Timings) -> float:
        """The median ratio of these times to the other's, repeat by repeat."""
        return median(a / b for a, b in zip(self.seconds, other.seconds, strict=True))
