"""Converts between simulated time and a learner's cumulative stepping time."""

from __future__ import annotations

from bisect import bisect_right
from itertools import accumulate

from replay.goodput.learner import SteppingIntervals


class Timeline:
    """Answers queries in any order, with one binary search each."""

    def __init__(self, intervals: SteppingIntervals) -> None:
        self._begins, self._ends = intervals.begins, intervals.ends
        self._shares = intervals.shares
        lengths = [end - begin for begin, end in zip(self._begins, self._ends, strict=True)]
        self._stepped = [0.0, *accumulate(lengths)]
        work = (length * share for length, share in zip(lengths, self._shares, strict=True))
        self._worked = [0.0, *accumulate(work)]

    def stepped_until(self, time: float) -> float:
        """Seconds of stepping before `time`."""
        return self._sum_until(time, self._stepped, weighted=False)

    def worked_until(self, time: float) -> float:
        """Like `stepped_until`, weighted by the share of active slices."""
        return self._sum_until(time, self._worked, weighted=True)

    def time_after_steps(self, stepped_seconds: float) -> float:
        """The inverse of `stepped_until`; infinity if the learner never steps that long."""
        index = bisect_right(self._stepped, stepped_seconds) - 1
        if index >= len(self._begins):
            ends = self._ends[-1] if self._ends else 0.0
            return ends if stepped_seconds == self._stepped[-1] else float("inf")
        return self._begins[index] + (stepped_seconds - self._stepped[index])

    def _sum_until(self, time: float, sums: list[float], weighted: bool) -> float:
        index = bisect_right(self._begins, time) - 1
        if index < 0:
            return 0.0
        inside = min(time, self._ends[index]) - self._begins[index]
        return sums[index] + inside * (self._shares[index] if weighted else 1.0)
