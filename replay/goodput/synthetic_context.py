"""The inputs and the clock of the syncer and the learners of a synthetic run.

`StepSchedule` says when a learner steps, with which share of its slices, and when its process
restarts.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from random import Random
from typing import Literal

from decodiloco.config.availability import Availability
from decodiloco.store.run.opening import Opening
from replay.goodput.baselines import Timeline
from replay.goodput.learner import LearnerHistory, SteppingIntervals
from replay.goodput.synthetic_cluster import PlaceholderManifests, SyntheticCluster, SyntheticLine

CALLBACKS_MAX = 5_000_000  # more than this indicates a livelock

PAUSE_SECONDS_MIN = 1e-9  # a shorter gap between two intervals is a rounding error


class SyntheticContext:
    """The settings, clock and manifests that all processes share."""

    def __init__(self, opening: Opening, cluster: SyntheticCluster, seed: int) -> None:
        self.opening, self.config, self.cluster = opening, opening.run, cluster
        self.scheduler = Scheduler()
        self.manifests = PlaceholderManifests(opening, seed)
        self._seed = seed

    def is_missing(self, learner: str, fragment: int, version: int) -> bool:
        if not self.cluster.missing:
            return False
        draw = Random(f"{self._seed} {fragment} {version}").sample
        return learner in draw(
            [f"l{n:02}" for n in range(self.cluster.learners)], self.cluster.missing
        )


@dataclass(frozen=True, slots=True)
class LearnerPlan:
    """The inputs of one learner. Its incarnations share the random stream `draws`."""

    learner: str
    region: str
    step_seconds: float
    schedule: StepSchedule
    draws: Iterator[float]
    lines: tuple[SyntheticLine, ...] = ()
    batch_share: float = 1.0


class LineQueue:
    """One direction of a learner's line. `rates` has the time and the rate of each change."""

    def __init__(self, rates: Sequence[tuple[float, float]]) -> None:
        self._rates = rates
        self._free_at = 0.0

    def transfer(self, now: float, size_bytes: int) -> tuple[float, float]:
        """The seconds until the transfer ends, and those of them in which it has the line."""
        begins = max(now, self._free_at)
        rates = [rate for since, rate in self._rates if since <= begins]
        line_seconds = size_bytes / rates[-1] if rates else 0.0
        self._free_at = begins + line_seconds
        return self._free_at - now, line_seconds


class Scheduler:
    """A discrete-event scheduler. Callbacks for the same time run in the order they were added.

    `now` is the simulated time in seconds since the start.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        assert seconds >= 0.0, seconds
        self._count += 1
        heapq.heappush(self._queue, (self.now + seconds, self._count, callback))

    def run_until(self, end_seconds: float) -> None:
        """Runs every callback that is due by `end_seconds`, including those added meanwhile."""
        while self._queue and self._queue[0][0] <= end_seconds:
            assert self._count < CALLBACKS_MAX, "the simulation does not terminate"
            self.now, _, callback = heapq.heappop(self._queue)
            callback()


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
    """A reconfiguration pauses an incarnation. An outage kills it, and a new one follows."""
    begins, ends = history.intervals.begins, history.intervals.ends
    lifetimes: list[Lifetime] = []
    started_at = 0.0
    for index in range(1, len(begins)):
        first = bisect_left(history.outages, ends[index - 1] - PAUSE_SECONDS_MIN)
        if first < len(history.outages) and history.outages[first] < begins[index]:
            lifetimes.append(Lifetime(started_at, ends[index - 1], "killed"))
            started_at = begins[index]
    return StepSchedule(history.intervals, [*lifetimes, Lifetime(started_at, math.inf, "never")])


def from_availability(availability: Availability, until_seconds: float) -> list[StepSchedule]:
    """One schedule per extra learner. Each available span is one incarnation."""
    return [
        _from_spans(
            list(takewhile(lambda span: span[0] < until_seconds, availability.presence(slot)))
        )
        for slot in range(availability.learners_max)
    ]


def _from_spans(spans: Sequence[tuple[float, float]]) -> StepSchedule:
    intervals = SteppingIntervals([a for a, _ in spans], [b for _, b in spans], [1.0] * len(spans))
    return StepSchedule(intervals, [Lifetime(a, b, _end(b)) for a, b in spans])


def _end(time: float) -> Literal["preempted", "never"]:
    return "never" if math.isinf(time) else "preempted"
