"""What decoupled training is compared with: a blocking quorum, and restarts from checkpoints."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate

from replay.goodput.learner import LearnerHistory, SteppingIntervals
from replay.goodput.settings import Scenario

CHECKPOINT_CLASSES = ("useful", "checkpoint_save", "lost_work", "restore")


@dataclass(frozen=True, slots=True)
class BarrierOutcome:
    """Shares of allocated time spent on useful work and on waiting at the barrier."""

    goodput: float
    quorum_wait: float
    rounds: int


def run_with_barrier(
    scenario: Scenario,
    histories: Sequence[LearnerHistory],
    until_seconds: float,
    uniforms: Iterator[float],
) -> BarrierOutcome:
    """Simulates the goodput of training that stops at a barrier, for comparison.

    A round ends when `quorum` learners have each trained `inner_steps` steps. Faster learners wait.
    Slower ones are interrupted, and their partial work still counts. The time for the steps varies
    by ± `jitter` per learner and round.

    Decoupled DiLoCo has no such barrier. The paper's table 5 has one, and it is an upper bound on
    the cost of a larger quorum.
    """
    sync = scenario.sync
    timelines = [Timeline(history.intervals) for history in histories]
    lengths = [
        sync.inner_steps * scenario.step_seconds(learner) for learner in range(len(histories))
    ]
    useful = 0.0
    waited = 0.0
    begin = 0.0
    rounds = 0
    while begin < until_seconds:
        finishes = []
        for timeline, length in zip(timelines, lengths, strict=True):
            jitter = 1.0 + sync.jitter * (2.0 * next(uniforms) - 1.0) if sync.jitter else 1.0
            finishes.append(
                timeline.time_after_steps(timeline.stepped_until(begin) + length * jitter)
            )
        end = min(sorted(finishes)[sync.quorum - 1], until_seconds)
        for timeline, finish in zip(timelines, finishes, strict=True):
            work_before = timeline.worked_until(begin)
            work_after = timeline.worked_until(end)
            done = work_after if finish >= end else timeline.worked_until(finish)
            useful += done - work_before
            waited += work_after - done
        begin = end
        rounds += 1
    total = until_seconds * len(histories)
    return BarrierOutcome(useful / total, waited / total, rounds)


class Timeline:
    """Converts between simulated time and a learner's cumulative stepping time.

    Answers queries in any order, with one binary search each.
    """

    def __init__(self, intervals: SteppingIntervals) -> None:
        """Sums up the intervals in which a learner steps, for lookups by binary search.

        `_stepped[i]` is the time in the intervals before the i-th. `_worked[i]` weights that by
        each interval's share, the fraction of the learner's chips that were up.
        """
        self._begins = intervals.begins
        self._ends = intervals.ends
        self._shares = intervals.shares
        lengths = [end - begin for begin, end in zip(self._begins, self._ends, strict=True)]
        self._stepped = [0.0, *accumulate(lengths)]
        work = (length * share for length, share in zip(lengths, self._shares, strict=True))
        self._worked = [0.0, *accumulate(work)]

    def stepped_until(self, time: float) -> float:
        """Seconds of stepping before `time`."""
        return self._sum_until(time, self._stepped, weighted=False)

    def worked_until(self, time: float) -> float:
        """Like `stepped_until`, weighted by the fraction of active slices."""
        return self._sum_until(time, self._worked, weighted=True)

    def time_after_steps(self, stepped_seconds: float) -> float:
        """The inverse of `stepped_until`; infinity if the learner never steps that long."""
        index = bisect_right(self._stepped, stepped_seconds) - 1
        if index >= len(self._begins):
            last_end = self._ends[-1] if self._ends else 0.0
            return last_end if stepped_seconds == self._stepped[-1] else float("inf")
        return self._begins[index] + (stepped_seconds - self._stepped[index])

    def _sum_until(self, time: float, sums: list[float], weighted: bool) -> float:
        index = bisect_right(self._begins, time) - 1
        if index < 0:
            return 0.0
        inside = min(time, self._ends[index]) - self._begins[index]
        return sums[index] + inside * (self._shares[index] if weighted else 1.0)


@dataclass(frozen=True, slots=True)
class CheckpointedJob:
    """A data-parallel job that saves every `interval_seconds` of work and restores after a failure.

    In the formulas, tau is the interval, C the time to save, R the time to restore, and M the mean
    time between failures of the whole job. Failures are exponential and may strike at any time.
    """

    mtbf_seconds: float
    interval_seconds: float
    save_seconds: float
    restore_seconds: float


def daly_efficiency(job: CheckpointedJob) -> float:
    """The useful fraction of time (Daly 2006): tau / (M e^(R/M) (e^((tau + C)/M) - 1))."""
    mtbf = job.mtbf_seconds
    cycle = job.interval_seconds + job.save_seconds
    return job.interval_seconds / (
        mtbf * math.exp(job.restore_seconds / mtbf) * math.expm1(cycle / mtbf)
    )


def young_interval_seconds(mtbf_seconds: float, save_seconds: float) -> float:
    """tau = sqrt(2 C M): the first-order best interval."""
    return math.sqrt(2.0 * save_seconds * mtbf_seconds)


def simulate_job(
    job: CheckpointedJob, failures: int, uniforms: Iterator[float]
) -> dict[str, float]:
    """Simulates a job that restarts from checkpoints; returns where its time goes.

    The job alternates between working and saving. Each of the `failures` loses the work since the
    last checkpoint, and is followed by a restore, which can fail too.
    """
    seconds = dict.fromkeys(CHECKPOINT_CLASSES, 0.0)
    cycle = job.interval_seconds + job.save_seconds
    restoring = False
    for _ in range(failures):
        remaining = -math.log1p(-next(uniforms)) * job.mtbf_seconds  # exponential gap
        if restoring:
            spent = min(remaining, job.restore_seconds)
            seconds["restore"] += spent
            remaining -= spent
            if remaining <= 0.0:
                continue
        checkpoints = remaining // cycle
        rest = remaining - checkpoints * cycle
        seconds["useful"] += checkpoints * job.interval_seconds
        seconds["checkpoint_save"] += checkpoints * job.save_seconds
        seconds["lost_work"] += rest  # includes an unfinished checkpoint
        restoring = True
    total = sum(seconds.values())
    return {kind: seconds[kind] / total for kind in CHECKPOINT_CLASSES}


def known_jobs() -> dict[str, CheckpointedJob]:
    """Five reference jobs, by name, on which the simulation of checkpoints is validated.

    Each saves at the interval that Young's formula gives as the best.
    """
    year = 365.25 * 86400.0
    jobs = (
        # Name, then seconds: between failures of the job, to save, and to restore.
        ("16,384 GPUs, as Llama 3 405B", 5.8 * year / 16_384, 60.0, 600.0),
        ("16,384 GPUs at 3.4 years", 3.4 * year / 16_384, 120.0, 900.0),
        ("100,000 GPUs, restore 15 min", 3.4 * year / 100_000, 30.0, 900.0),
        ("100,000 GPUs, saved to memory", 3.4 * year / 100_000, 2.0, 120.0),
        ("1,000,000 chips at 1 year", year / 1_000_000, 2.0, 30.0),
    )
    return {
        name: CheckpointedJob(mtbf, young_interval_seconds(mtbf, save), save, restore)
        for name, mtbf, save, restore in jobs
    }
