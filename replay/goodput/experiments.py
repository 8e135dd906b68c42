"""Runs the model with seeded random streams and averages over seeds. Prints nothing."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from decodiloco.process.progress import ReportProgress
from replay.goodput import draws
from replay.goodput.baselines import BarrierOutcome, run_with_barrier
from replay.goodput.learner import LearnerHistory, simulate_learner, summarize_learners
from replay.goodput.paper import CHIPS, TABLE_1
from replay.goodput.rounds import RoundsOutcome, RoundsSimulation
from replay.goodput.settings import DAY_SECONDS, Clock, Scenario


@dataclass(frozen=True, slots=True)
class RunLength:
    """`seeds` runs of `days` each, with the seeds `seed`, `seed + 1`, ..."""

    days: float
    seeds: int
    seed: int = 0

    @property
    def seconds(self) -> float:
        return self.days * DAY_SECONDS


@dataclass(frozen=True, slots=True)
class Cell:
    """The outcome of one cluster over seeds, as means in percent."""

    learners: int
    elastic: bool
    chips: int
    clock: Clock
    goodput: float
    uptime: float
    goodput_error: float  # standard error of the mean; 0 with one seed
    badput: dict[str, float]
    up_at_least: tuple[float, ...]
    failures: float


def simulate_cell(scenario: Scenario, length: RunLength) -> Cell:
    """Simulates one cluster with several seeds, and averages goodput and uptime, in percent.

    That is one cell of the paper's table 1. `badput` has the time that is not useful, by cause, and
    `goodput_error` is the standard error of the mean.
    """
    outcomes = [
        summarize_learners(simulate_histories(scenario, length.seconds, seed), length.seconds)
        for seed in range(length.seed, length.seed + length.seeds)
    ]
    shares = {
        kind: _mean(100.0 * outcome.shares[kind] for outcome in outcomes)
        for kind in outcomes[0].shares
    }
    goodput = shares.pop("useful")
    squares = math.fsum((100.0 * outcome.goodput - goodput) ** 2 for outcome in outcomes)
    count = len(outcomes)
    return Cell(
        learners=scenario.cluster.learners,
        elastic=scenario.cluster.elastic,
        chips=scenario.cluster.chips,
        clock=scenario.failures.clock,
        goodput=goodput,
        uptime=_mean(100.0 * outcome.uptime for outcome in outcomes),
        goodput_error=math.sqrt(squares / (count * (count - 1))) if count > 1 else 0.0,
        badput=shares,
        up_at_least=tuple(
            _mean(100.0 * outcome.up_at_least[k] for outcome in outcomes)
            for k in range(scenario.cluster.learners + 1)
        ),
        failures=_mean(float(outcome.failures) for outcome in outcomes),
    )


def simulate_table(
    scenario: Scenario, clocks: Sequence[Clock], length: RunLength, report_progress: ReportProgress
) -> Iterator[Cell]:
    """Simulates the 30 clusters of the paper's table 1, once for each of the `clocks`.

    A clock says when chips can fail: only while steps are executed, or at any time.
    """
    done = 0
    total = len(clocks) * len(TABLE_1) * len(CHIPS)
    for clock in clocks:
        for row in TABLE_1:
            for chips in CHIPS:
                cell = scenario.with_cluster(row.learners, row.elastic, chips).with_clock(clock)
                yield simulate_cell(cell, length)
                done += 1
                report_progress(done, total)


@dataclass(frozen=True, slots=True)
class PaperErrors:
    """Absolute deviations from the paper's table 1, in percentage points."""

    mean: float
    largest: float
    mean_goodput: float
    mean_uptime: float


def compare_with_paper(cells: Iterable[Cell]) -> PaperErrors:
    """How far simulated cells are from the paper's. Every cell must be one of table 1."""
    rows = {(row.learners, row.elastic): row for row in TABLE_1}
    goodput = []
    uptime = []
    for cell in cells:
        row = rows[cell.learners, cell.elastic]
        column = CHIPS.index(cell.chips)
        goodput.append(abs(cell.goodput - row.goodput[column]))
        uptime.append(abs(cell.uptime - row.uptime[column]))
    both = [*goodput, *uptime]
    return PaperErrors(_mean(both), max(both), _mean(goodput), _mean(uptime))


def simulate_rounds(scenario: Scenario, days: float, seed: int) -> RoundsOutcome:
    """Simulates the learners' chip failures for one seed, and then their merge rounds."""
    seconds = days * DAY_SECONDS
    learners = range(scenario.cluster.learners)
    histories = simulate_histories(scenario, seconds, seed)
    step_draws = [draws.uniforms(seed, draws.ROUNDS, learner) for learner in learners]
    syncer_draws = draws.uniforms(seed, draws.SYNCER)
    return RoundsSimulation(scenario, histories, seconds, step_draws, syncer_draws).run()


def simulate_barrier(scenario: Scenario, days: float, seed: int) -> BarrierOutcome:
    """Simulates a barrier of K learners every H steps under the failures of one seed."""
    seconds = days * DAY_SECONDS
    histories = simulate_histories(scenario, seconds, seed)
    return run_with_barrier(scenario, histories, seconds, draws.uniforms(seed, draws.BARRIER))


def simulate_histories(scenario: Scenario, seconds: float, seed: int) -> list[LearnerHistory]:
    """The failure history of every learner for one seed, each from its own random stream."""
    return [
        simulate_learner(scenario, learner, seconds, draws.uniforms(seed, draws.LEARNER, learner))
        for learner in range(scenario.cluster.learners)
    ]


def _mean(values: Iterable[float]) -> float:
    items = list(values)
    return math.fsum(items) / len(items)
