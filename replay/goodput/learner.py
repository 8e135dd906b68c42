"""Simulates learners under chip failures, and sums up their goodput, uptime and lost time.

The failures of n chips form one Poisson process of rate n / MTBI. Failures that hit a slice that is
already down are discarded (thinning). The simulation jumps from failure to failure, so its cost
does not depend on the number of chips or steps.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush

import numpy as np

from replay.goodput.settings import Scenario

TIME_CLASSES = (
    "useful",  # steps, weighted by the fraction of active slices
    "missing",  # slices that are down while the others step
    "lost_step",  # the step in which a chip failed, if costs.failing_step is "lost"
    "detection",  # until a failure is noticed
    "down_scale",  # reconfiguring to drop a slice
    "up_scale",  # reconfiguring to add recovered slices
    "waiting",  # for slices to recover
    "restart",  # restarting a non-elastic learner
)

GRID = 20_001  # points of the integral that gives the mean recovery time
TAIL = 1e-13  # the fraction of the longest delays that it leaves out


@dataclass(frozen=True, slots=True)
class SteppingIntervals:
    """Intervals of uninterrupted stepping, each with its fraction of active slices.

    Stored as parallel lists because 2.4 million chips produce hundreds of thousands of intervals.
    """

    begins: list[float]
    ends: list[float]
    shares: list[float]


@dataclass(frozen=True, slots=True)
class LearnerHistory:
    """The result of simulating one learner.

    `seconds` splits the simulated time by class. `outages` are the times at which the learner
    started to wait for slices or to restart.
    """

    seconds: dict[str, float]
    intervals: SteppingIntervals
    failures: int
    outages: list[float]


def simulate_learner(
    scenario: Scenario, learner: int, until_seconds: float, uniforms: Iterator[float]
) -> LearnerHistory:
    """Simulates one learner under random chip failures, from time 0 with all chips up."""
    simulation = _LearnerSimulation(scenario, learner, until_seconds, uniforms)
    while simulation.now < until_seconds:
        simulation.advance()
    return LearnerHistory(
        simulation.seconds, simulation.intervals, simulation.failures, simulation.outages
    )


class _LearnerSimulation:
    """One learner's state in time. `seconds_to_failure` runs only while its chips can fail."""

    def __init__(
        self, scenario: Scenario, learner: int, until: float, uniforms: Iterator[float]
    ) -> None:
        """Starts one learner with all of its slices up, and draws its first failure.

        A slice is a group of chips that go down together. An `elastic` learner trains on without
        it. With the wall clock, chips also fail while the learner is not stepping.
        """
        failures = scenario.failures
        costs = scenario.costs
        self.until = until
        self.uniforms = uniforms
        self.costs = costs
        self.return_delay = return_delay_of(
            failures.return_seconds, failures.return_a, failures.return_c
        )
        self.rate = scenario.failures_per_second()
        self.slices = scenario.slices()
        self.step = scenario.step_seconds(learner)
        self.elastic = scenario.cluster.elastic
        self.uses_wall_clock = failures.clock == "wall"
        self.keeps_failing_step = costs.failing_step == "kept"
        self.seconds = dict.fromkeys(TIME_CLASSES, 0.0)
        self.intervals = SteppingIntervals([], [], [])
        self.outages: list[float] = []
        self.return_times: list[float] = []  # heap of the recovery times of failed slices
        self.now = 0.0
        self.failures = 0
        self.seconds_to_failure = self._draw_seconds_to_failure()

    def advance(self) -> None:
        """Simulates the learner's next phase: a restart, a wait, a resize or training.

        A slice is a group of chips that go down together. `return_times` is a heap of the times at
        which the failed ones come back. A learner that is not elastic needs all of its slices.
        """
        failed_slices = len(self.return_times)
        next_return = self.return_times[0] if failed_slices else math.inf
        if failed_slices and not self.elastic:
            self._restart()
        elif next_return <= self.now:
            self._scale_up()
        elif failed_slices >= self.slices:
            self._pause("waiting", next_return - self.now)
        else:
            self._train()

    def _train(self) -> None:
        """Simulates steps until a chip fails, a failed slice of chips returns, or time is up.

        `return_times` is a heap of the times at which the failed slices come back.
        """
        step = self.step
        now = self.now
        safe_steps = self.seconds_to_failure // step  # complete steps before the next failure
        steps = math.ceil((self.until - now) / step)
        if self.return_times:
            steps = min(steps, max(1, math.ceil((self.return_times[0] - now) / step)))
        active_fraction = 1.0 - len(self.return_times) / self.slices
        if steps <= safe_steps:
            self.seconds_to_failure -= steps * step
            self._record_steps(steps * step, 0.0, active_fraction)
            return
        # The failing step runs to completion. Slices that fail during it drop out at its end.
        length = (safe_steps + 1) * step
        self.seconds_to_failure -= length
        end = now + length
        failed = False
        while self.seconds_to_failure <= 0.0:
            if self._fail_slice(end):
                failed = True
            self.seconds_to_failure += self._draw_seconds_to_failure()
        is_step_lost = failed and not self.keeps_failing_step
        self._record_steps(length, step if is_step_lost else 0.0, active_fraction)
        if failed and self.elastic:
            self._scale_down()

    def _record_steps(self, length: float, lost: float, active_fraction: float) -> None:
        """Advances time by `length` seconds of steps, and books them as useful or wasted.

        The last `lost` seconds are a step that a failure has spoiled. Only `active_fraction` of the
        chips work; the rest count as missing. Time beyond the simulation's end is cut off.
        """
        begin = self.now
        end = min(self.now + length, self.until)
        kept = max(0.0, min(end, begin + length - lost) - begin)
        self.seconds["useful"] += kept * active_fraction
        self.seconds["lost_step"] += (end - begin - kept) * active_fraction
        self.seconds["missing"] += (end - begin) * (1.0 - active_fraction)
        self.intervals.begins.append(begin)
        self.intervals.ends.append(end)
        self.intervals.shares.append(active_fraction)
        self.now = end

    def _scale_down(self) -> None:
        """Drops the failed slices. Another failure restarts the reconfiguration."""
        while self.now < self.until:
            if not self._pause("detection", self.costs.detection_seconds):
                continue
            if self._pause("down_scale", self.costs.down_seconds):
                return

    def _scale_up(self) -> None:
        """Adds every slice that has recovered by the end of the reconfiguration."""
        if self._pause("up_scale", self.costs.up_seconds):
            while self.return_times and self.return_times[0] <= self.now:
                heappop(self.return_times)
        elif self.now < self.until:
            self._scale_down()

    def _restart(self) -> None:
        """Waits until all failed chips are back, then restarts the learner.

        `_pause` is False if another failure interrupts it, and then this starts over.
        """
        while self.now < self.until:
            if not self._pause("detection", self.costs.detection_seconds):
                continue
            all_back_at = max(self.return_times, default=self.now)
            if not self._pause("waiting", max(0.0, all_back_at - self.now)):
                continue
            if self._pause("restart", self.costs.restart_seconds):
                self.return_times.clear()
                return

    def _pause(self, kind: str, length: float) -> bool:
        """Spends `length` seconds without stepping; returns False if a failure interrupts that.

        Chips fail during a pause only with the wall clock. A failure in a slice of chips that is
        down already changes nothing. The time is booked as `kind`.
        """
        if kind in ("waiting", "restart"):
            self.outages.append(self.now)
        while self.uses_wall_clock and self.seconds_to_failure < length and self.now < self.until:
            length -= self.seconds_to_failure
            self._record_pause(kind, self.seconds_to_failure)
            failed = self._fail_slice(self.now)
            self.seconds_to_failure = self._draw_seconds_to_failure()
            if failed:
                return False
        if self.uses_wall_clock:
            self.seconds_to_failure -= length
        self._record_pause(kind, length)
        return True

    def _record_pause(self, kind: str, length: float) -> None:
        end = min(self.now + length, self.until)
        self.seconds[kind] += end - self.now
        self.now = end

    def _fail_slice(self, time: float) -> bool:
        """Fails a random slice of chips, and draws when it will return.

        Returns False if the failure hits a slice that is down already.
        """
        if not self.elastic:  # recovered slices can fail again while they wait for the others
            while self.return_times and self.return_times[0] <= time:
                heappop(self.return_times)
        if self.return_times and next(self.uniforms) * self.slices < len(self.return_times):
            return False
        heappush(self.return_times, time + self.return_delay.delay_seconds(next(self.uniforms)))
        self.failures += 1
        return True

    def _draw_seconds_to_failure(self) -> float:
        return -math.log1p(-next(self.uniforms)) / self.rate


@dataclass(frozen=True, slots=True)
class ReturnDelay:
    """The distribution of the recovery time. A scale of 0 means immediate recovery.

    It is drawn by the inverse CDF of an exponentiated Weibull distribution.

        F(x) = (1 - exp(-(x / scale)^c))^a

    The scale is derived from the mean. Section E.1 of the paper names the distribution but gives no
    parameters.
    """

    scale_seconds: float
    a: float
    c: float

    def delay_seconds(self, uniform: float) -> float:
        """The delay at this quantile, 0 <= uniform < 1."""
        below = uniform if self.a == 1.0 else uniform ** (1.0 / self.a)
        if below >= 1.0:  # a large exponent rounds up to one
            below = math.nextafter(1.0, 0.0)
        return float(self.scale_seconds * (-math.log1p(-below)) ** (1.0 / self.c))


def return_delay_of(mean_seconds: float, a: float, c: float) -> ReturnDelay:
    """The distribution with the given mean: scale = mean / (mean at scale 1)."""
    if mean_seconds == 0.0:
        return ReturnDelay(0.0, a, c)
    return ReturnDelay(mean_seconds / _mean_of_scale_one(a, c), a, c)


def _mean_of_scale_one(a: float, c: float) -> float:
    """The mean of the exponentiated Weibull distribution with exponent a, shape c and scale 1.

    For a = 1 it is Gamma(1 + 1/c). Otherwise it is the integral of the quantile function x(u) from
    0 to 1, by Simpson's rule. x grows without bound at u = 1, so u = 1 - v^4 is substituted, which
    gives the factor 4 v^3.
    """
    if a == 1.0:
        return math.gamma(1.0 + 1.0 / c)
    distribution = ReturnDelay(1.0, a, c)
    total = 0.0
    for index in range(1, GRID):  # the integrand is 0 at v = 0
        v = index / (GRID - 1)
        weight = 4.0 if index % 2 else 2.0
        if index == GRID - 1:
            weight = 1.0
        total += weight * distribution.delay_seconds(min(1.0 - v**4, 1.0 - TAIL)) * 4.0 * v**3
    return total / (3.0 * (GRID - 1))


@dataclass(frozen=True, slots=True)
class ClusterOutcome:
    """Shares of all allocated time, from 0 to 1.

    `shares` has every class of `TIME_CLASSES` and sums to 1. `up_at_least[k]` is the fraction of
    time in which at least k learners step at once (k = 0 .. M).
    """

    shares: dict[str, float]
    up_at_least: tuple[float, ...]
    failures: int

    @property
    def goodput(self) -> float:
        """The fraction of chip time spent in useful steps."""
        return self.shares["useful"]

    @property
    def uptime(self) -> float:
        """The fraction of time in which at least one learner steps."""
        return self.up_at_least[1]


def summarize_learners(histories: Sequence[LearnerHistory], until_seconds: float) -> ClusterOutcome:
    """Averages the learners' simulated time into the cluster's fractions of time by class.

    All learners have the same number of chips, and therefore the same weight.
    """
    total = until_seconds * len(histories)
    shares = {
        kind: sum(history.seconds[kind] for history in histories) / total for kind in TIME_CLASSES
    }
    assert abs(sum(shares.values()) - 1.0) < 1e-6, shares
    return ClusterOutcome(
        shares,
        _up_at_least(histories, until_seconds),
        sum(history.failures for history in histories),
    )


def _up_at_least(histories: Sequence[LearnerHistory], until_seconds: float) -> tuple[float, ...]:
    """For each k from 0 to M, the fraction of time in which at least k learners step.

    The learners' intervals of stepping are swept in the order of time, counting +1 at each start
    and -1 at each end. On ties, an end comes first.
    """
    begins = np.concatenate([np.array(history.intervals.begins) for history in histories])
    ends = np.concatenate([np.array(history.intervals.ends) for history in histories])
    edges = np.concatenate([ends, begins])
    changes = np.concatenate([-np.ones(len(ends), int), np.ones(len(begins), int)])
    order = np.argsort(edges, kind="stable")
    up = np.cumsum(changes[order])[:-1]
    lengths = np.diff(edges[order])
    times = [float(lengths[up >= k].sum()) for k in range(1, len(histories) + 1)]
    return (1.0, *(min(1.0, seconds / until_seconds) for seconds in times))
