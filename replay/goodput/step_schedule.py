"""When a synthetic learner steps, with which fraction of its slices, and when it restarts."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from decodiloco.config.availability import Availability
from replay.goodput.baselines import Timeline
from replay.goodput.learner import LearnerHistory, SteppingIntervals

PAUSE_SECONDS_MIN = 1e-9  # a shorter gap between two intervals is a rounding error


@dataclass(frozen=True, slots=True)
class Lifetime:
    """The start and end of one incarnation.

    `killed`: it loses all slices and exits silently. `preempted`: it gets a notice and leaves
    cleanly. `never`: it stays until the run ends.
    """

    begins_seconds: float
    ends_seconds: float
    ends: Literal["killed", "preempted", "never"]


class StepSchedule(Timeline):
    """A learner's incarnations and stepping intervals. A paused step resumes after the pause."""

    def __init__(self, intervals: SteppingIntervals, lifetimes: Sequence[Lifetime]) -> None:
        super().__init__(intervals)
        self.lifetimes = tuple(lifetimes)

    def pauses(self, lifetime: Lifetime) -> Iterator[tuple[float, float]]:
        """Begin and end of each reconfiguration within an incarnation."""
        first = bisect_right(self._begins, lifetime.begins_seconds)
        for index in range(max(1, first), bisect_left(self._begins, lifetime.ends_seconds)):
            if self._begins[index] - self._ends[index - 1] > PAUSE_SECONDS_MIN:
                yield self._ends[index - 1], self._begins[index]

    def step_end(self, begin_seconds: float, length_seconds: float) -> float:
        """The time at which a step completes; infinity if it never does."""
        target = self.stepped_until(begin_seconds) + length_seconds
        index = bisect_left(self._stepped, target - PAUSE_SECONDS_MIN) - 1
        if index >= len(self._begins):
            return math.inf
        return max(begin_seconds, self._begins[index] + (target - self._stepped[index]))

    def share_between(self, begin_seconds: float, end_seconds: float) -> float:
        """The mean share of active slices over the stepping time in this range, 0 to 1."""
        stepped = self.stepped_until(end_seconds) - self.stepped_until(begin_seconds)
        worked = self.worked_until(end_seconds) - self.worked_until(begin_seconds)
        return min(1.0, worked / stepped) if stepped > 0.0 else 1.0

    def resumes_at(self, time_seconds: float) -> float:
        """The first stepping time at or after `time_seconds`; infinity if there is none."""
        index = bisect_right(self._begins, time_seconds) - 1
        if index >= 0 and time_seconds < self._ends[index]:
            return time_seconds
        return self._begins[index + 1] if index + 1 < len(self._begins) else math.inf


def uninterrupted() -> StepSchedule:
    """A learner whose machines never fail."""
    return StepSchedule(
        SteppingIntervals([0.0], [math.inf], [1.0]), [Lifetime(0.0, math.inf, "never")]
    )


def with_failures(history: LearnerHistory) -> StepSchedule:
    """Splits a learner's simulated failures into the lifetimes of its processes.

    A gap between two intervals of stepping only pauses the process, unless an outage (all chips
    down, or a restart) began in it. Then the process is killed, and a new one starts after it.
    """
    begins = history.intervals.begins
    ends = history.intervals.ends
    lifetimes: list[Lifetime] = []
    started_at = 0.0
    for index in range(1, len(begins)):
        gap_begin = ends[index - 1]
        gap_end = begins[index]
        outage = bisect_left(history.outages, gap_begin - PAUSE_SECONDS_MIN)
        has_outage = outage < len(history.outages) and history.outages[outage] < gap_end
        if has_outage:
            lifetimes.append(Lifetime(started_at, gap_begin, "killed"))
            started_at = gap_end
    return StepSchedule(history.intervals, [*lifetimes, Lifetime(started_at, math.inf, "never")])


def from_availability(availability: Availability, until_seconds: float) -> list[StepSchedule]:
    """The times at which each preemptible extra learner trains, up to `until_seconds`.

    Each span in which it is available is the lifetime of one process.
    """
    schedules = []
    for slot in range(availability.learners_max):
        intervals = SteppingIntervals([], [], [])
        lifetimes = []
        for begin, end in availability.presence(slot):
            if begin >= until_seconds:
                break
            intervals.begins.append(begin)
            intervals.ends.append(end)
            intervals.shares.append(1.0)
            lifetimes.append(Lifetime(begin, end, "never" if math.isinf(end) else "preempted"))
        schedules.append(StepSchedule(intervals, lifetimes))
    return schedules
