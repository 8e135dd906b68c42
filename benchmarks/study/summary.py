"""Means, and differences paired by seed, with their standard errors.

Runs with the same seed share their initial parameters, so seeds are treated as blocks. Noise is the
residual after subtracting the case means and the seed means.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from benchmarks.study.plan import AnyCase
from benchmarks.study.results import Result

# Two-sided 95 % points of Student's t, by degrees of freedom; more than 30: the normal's.
STUDENT_95 = (
    12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23,
    2.20, 2.18, 2.16, 2.14, 2.13, 2.12, 2.11, 2.10, 2.09, 2.09,
    2.08, 2.07, 2.07, 2.06, 2.06, 2.06, 2.05, 2.05, 2.05, 2.04,
)  # fmt: skip
NORMAL_95 = 1.96


@dataclass(frozen=True, slots=True)
class Spread:
    """Mean and standard deviation over seeds. `deviation` is None with a single seed."""

    mean: float
    deviation: float | None
    seeds: int


@dataclass(frozen=True, slots=True)
class LossDifference:
    """A case minus another over the seeds that both have, and the standard error of its mean."""

    mean: float
    error: float | None
    seeds: int


@dataclass(frozen=True, slots=True)
class Noise:
    """The pooled standard error of the difference between two cases."""

    error: float
    degrees_of_freedom: int

    @property
    def margin(self) -> float:
        """The half-width of the 95 % confidence interval."""
        return student_95(self.degrees_of_freedom) * self.error


def student_95(freedom: int) -> float:
    """The two-sided 95 % point of Student's t."""
    assert freedom >= 1
    return STUDENT_95[freedom - 1] if freedom <= len(STUDENT_95) else NORMAL_95


def spread_of(values: Sequence[float]) -> Spread:
    return Spread(statistics.fmean(values), _deviation(values), len(values))


class Summary:
    """Indexes results by case and seed. The last duplicate wins."""

    def __init__(self, results: Sequence[Result]) -> None:
        self._by_case: dict[str, dict[int, Result]] = {}
        for result in results:
            self._by_case.setdefault(result.case, {})[result.seed] = result

    def has(self, case: AnyCase) -> bool:
        return case.name in self._by_case

    def results_of(self, case: AnyCase) -> list[Result]:
        """The case's results in order of seed."""
        by_seed: Mapping[int, Result] = self._by_case.get(case.name, {})
        return [by_seed[seed] for seed in sorted(by_seed)]

    def spread(self, case: AnyCase, field: str = "loss") -> Spread:
        """Mean and deviation over seeds of a field of the results."""
        return spread_of([float(getattr(result, field)) for result in self.results_of(case)])

    def difference(self, case: AnyCase, other: AnyCase) -> LossDifference | None:
        """The loss of `case` minus that of `other`, paired by seed; None without a pair."""
        first, second = self._by_case.get(case.name, {}), self._by_case.get(other.name, {})
        pairs = [first[seed].loss - second[seed].loss for seed in sorted(first) if seed in second]
        if not pairs:
            return None
        deviation = _deviation(pairs)
        error = None if deviation is None else deviation / math.sqrt(len(pairs))
        return LossDifference(statistics.fmean(pairs), error, len(pairs))

    def gap(self, case: AnyCase, other: AnyCase) -> LossDifference | None:
        """The difference in percent of the loss of `other`."""
        difference = self.difference(case, other)
        if difference is None:
            return None
        seeds = self._by_case[case.name]
        scale = 100 / statistics.fmean(r.loss for r in self.results_of(other) if r.seed in seeds)
        error = None if difference.error is None else difference.error * scale
        return LossDifference(difference.mean * scale, error, difference.seeds)

    def noise(self, cases: Sequence[AnyCase]) -> Noise | None:
        """Estimates noise from the seeds that all cases share; None with too little data."""
        rows = [self._by_case[case.name] for case in cases if self.has(case)]
        if not rows:
            return None
        seeds = [seed for seed in sorted(rows[0]) if all(seed in row for row in rows)]
        freedom = (len(rows) - 1) * (len(seeds) - 1)
        if freedom < 1:
            return None
        losses = [[row[seed].loss for seed in seeds] for row in rows]
        of_case = [statistics.fmean(row) for row in losses]
        of_seed = [statistics.fmean(column) for column in zip(*losses, strict=True)]
        overall = statistics.fmean(of_case)
        squares = math.fsum(
            (loss - of_case[i] - of_seed[j] + overall) ** 2
            for i, row in enumerate(losses)
            for j, loss in enumerate(row)
        )
        return Noise(math.sqrt(2 * squares / freedom / len(seeds)), freedom)


def _deviation(values: Sequence[float]) -> float | None:
    return statistics.stdev(values) if len(values) > 1 else None
