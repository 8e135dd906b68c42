"""The cluster of the comparison: when its machines fail, and how fast they are.

Times count from the moment at which all have loaded. Nothing here depends on a system.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from random import Random
from typing import NamedTuple

MACHINES = tuple("abcdefgh")
STEPS = 1000
BATCH = 16
OWN_ROWS = BATCH // len(MACHINES)
ROW_SECONDS = 0.2  # at full speed
STEP_SECONDS = OWN_ROWS * ROW_SECONDS
SECONDS_MAX = 900.0  # a trial is cut off here

FAILURE_PERIOD_SECONDS = 45
RETURN_SECONDS = 60.0  # until a failed machine starts its command again

HALF_SPEED_MACHINES = ("g", "h")
SLOWDOWN_PERIOD_SECONDS = 40  # the mean length of a slowdown, so one is under way on average
SLOWDOWN_SECONDS = (20.0, 60.0)
SLOWDOWN_FACTORS = (0.25, 0.5)


class Setting(NamedTuple):
    """A column of the comparison."""

    has_slow_network: bool = False
    has_failures: bool = False
    has_stragglers: bool = False


SETTINGS = {
    "fast": Setting(),
    "fast-failures": Setting(has_failures=True),
    "slow-failures": Setting(has_slow_network=True, has_failures=True),
    "slow-stragglers": Setting(has_slow_network=True, has_failures=True, has_stragglers=True),
}


class Period(NamedTuple):
    """A time in which a machine's speed is multiplied by `factor`, which is 0 for a failure."""

    machine: str
    start_seconds: float
    end_seconds: float
    factor: float

    def holds(self, seconds: float) -> bool:
        return self.start_seconds <= seconds < self.end_seconds


@dataclass(frozen=True)
class Schedule:
    """All that happens to the machines in one trial."""

    failures: tuple[Period, ...] = ()
    slowdowns: tuple[Period, ...] = ()

    @classmethod
    def of(cls, setting: Setting, seed: int) -> Schedule:
        """A seed has the same failures in all settings that have any."""
        failures = draw_failures(seed) if setting.has_failures else ()
        slowdowns = draw_slowdowns(seed) if setting.has_stragglers else ()
        return cls(failures, slowdowns)

    def machines_up(self, seconds: float) -> list[str]:
        return unaffected(self.failures, seconds)

    def speed(self, machine: str, seconds: float) -> float:
        """Relative to full speed, if the machine is up."""
        speed = 1.0
        for each in self.slowdowns:
            if each.machine == machine and each.holds(seconds):
                speed *= each.factor
        return speed

    def work_ends(self, machine: str, start_seconds: float, work_seconds: float) -> float:
        """When a machine that stays up has done what takes `work_seconds` at full speed."""
        own = [each for each in self.slowdowns if each.machine == machine]
        seconds = start_seconds
        for change in changes_of(own):
            if change <= seconds:
                continue
            possible_seconds = (change - seconds) * self.speed(machine, seconds)
            if possible_seconds >= work_seconds:
                break
            work_seconds -= possible_seconds
            seconds = change
        return seconds + work_seconds / self.speed(machine, seconds)

    def capacity(self, until_seconds: float) -> list[tuple[float, float]]:
        """The summed speed of the machines that are up: at 0, at each change, and at the end."""
        changes = changes_of([*self.failures, *self.slowdowns])
        times = [0.0, *(each for each in changes if 0 < each < until_seconds), until_seconds]
        return [(at, sum(self.speed(x, at) for x in self.machines_up(at))) for at in times]

    def limit(self, until_seconds: float) -> float:
        """The highest possible goodput: the mean capacity, over that of a sound cluster."""
        parts = pairwise(self.capacity(until_seconds))
        work_seconds = sum((end - start) * speed for (start, speed), (end, _) in parts)
        return work_seconds / (len(MACHINES) * until_seconds)


def draw_failures(seed: int) -> tuple[Period, ...]:
    """In each period, a random machine that is up fails at a random time.

    With independent failures, a run of ten minutes could have half or twice the stated rate.
    """
    found: list[Period] = []
    draws = Random(seed)
    for period in range(int(SECONDS_MAX / FAILURE_PERIOD_SECONDS)):
        start = (period + draws.random()) * FAILURE_PERIOD_SECONDS
        machine = draws.choice(unaffected(found, start))
        found.append(Period(machine, start, start + RETURN_SECONDS, 0.0))
    return tuple(found)


def draw_slowdowns(seed: int) -> tuple[Period, ...]:
    """Two machines are always slow. In each period, any one slows down for a while."""
    passing: list[Period] = []
    draws = Random(f"slowdowns {seed}")
    for period in range(int(SECONDS_MAX / SLOWDOWN_PERIOD_SECONDS)):
        start = (period + draws.random()) * SLOWDOWN_PERIOD_SECONDS
        end = start + draws.uniform(*SLOWDOWN_SECONDS)
        machine = draws.choice(unaffected(passing, start))
        passing.append(Period(machine, start, end, draws.uniform(*SLOWDOWN_FACTORS)))
    lasting = [Period(machine, 0.0, float("inf"), 0.5) for machine in HALF_SPEED_MACHINES]
    return (*lasting, *passing)


def unaffected(periods: list[Period] | tuple[Period, ...], seconds: float) -> list[str]:
    affected = {each.machine for each in periods if each.holds(seconds)}
    return [machine for machine in MACHINES if machine not in affected]


def changes_of(periods: list[Period]) -> list[float]:
    return sorted({at for each in periods for at in (each.start_seconds, each.end_seconds)})
