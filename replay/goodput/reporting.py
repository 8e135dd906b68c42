"""The modes of `replay goodput`: each prints its tables and returns the fields of `--json`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from rich.console import Console
from rich.table import Table

from decodiloco.config.availability import Availability
from decodiloco.config.spot_trace import read_trace
from decodiloco.process.progress import progress
from replay.goodput import bandwidth, baselines, draws, scavenging
from replay.goodput.baselines import BarrierOutcome
from replay.goodput.experiments import (
    Cell,
    PaperErrors,
    RunLength,
    compare_with_paper,
    simulate_barrier,
    simulate_cell,
    simulate_rounds,
    simulate_table,
)
from replay.goodput.paper import CHIPS, TABLE_1, TABLE_13, UTILISATIONS
from replay.goodput.plots import beside_paper, write_plot
from replay.goodput.rounds import RoundsOutcome
from replay.goodput.settings import DAY_SECONDS, Clock, Scenario

CHECKPOINT_FAILURES = 20_000
WIDTH = 110


def report_table(
    scenario: Scenario, clocks: list[Clock], length: RunLength, plots: list[Path]
) -> dict[str, object]:
    """Simulates the paper's table 1 and prints it beside the paper's; returns it for `--json`.

    This is done for each of the `clocks`, which say when chips can fail. `plots` are files to draw.
    """
    with progress("simulating") as report_progress:
        cells = list(simulate_table(scenario, clocks, length, report_progress))
    errors = {}
    for clock in clocks:
        clock_cells = [cell for cell in cells if cell.clock == clock]
        errors[clock] = compare_with_paper(clock_cells)
        for metric in ("goodput", "uptime"):
            title = f"{metric}, percent: {clock} clock, ours (paper)"
            _print(paper_table(clock_cells, metric, title))
        _print(errors_line(clock, errors[clock]))
    for path in plots:
        write_plot(path, cells)
    return {
        "cells": [cell_json(cell) for cell in cells],
        "errors": {clock: errors_json(error) for clock, error in errors.items()},
    }


def report_cluster(
    scenario: Scenario, clocks: list[Clock], length: RunLength, rounds_days: float
) -> dict[str, object]:
    """Simulates one cluster and prints where its time goes; returns that for `--json`.

    There is a column for each of the `clocks`, which say when chips can fail. With `rounds_days`,
    it also simulates the merge rounds for so long, and a barrier for comparison.
    """
    cells = []
    with progress("simulating") as report_progress:
        for done, clock in enumerate(clocks, 1):
            cells.append(simulate_cell(scenario.with_clock(clock), length))
            report_progress(done, len(clocks))
    _print(cells_table(cells))
    result: dict[str, object] = {"cells": [cell_json(cell) for cell in cells]}
    if rounds_days:
        first = scenario.with_clock(clocks[0])
        rounds = simulate_rounds(first, rounds_days, length.seed)
        barrier = simulate_barrier(first, rounds_days, length.seed)
        _print(rounds_table(rounds, barrier, scenario.sync.quorum))
        result["rounds"] = rounds_json(rounds)
        result["barrier"] = {
            "goodput": round(100 * barrier.goodput, 3),
            "quorum_wait": round(100 * barrier.quorum_wait, 3),
        }
    return result


def report_bandwidth() -> dict[str, object]:
    """Prints the bandwidth that each method needs, beside the paper's table 13.

    Returns the same figures for `--json`.
    """
    headers = (f"{100 * utilisation:g} %" for utilisation in UTILISATIONS)
    table = _table("Gbit/s for a compute utilisation, 5 B model", "step, sites", "method", *headers)
    rows = []
    for (step_seconds, sites), methods in TABLE_13.items():
        for traffic, published in zip(bandwidth.traffics(), methods, strict=True):
            setting = {"step_seconds": step_seconds, "sites": sites, "method": traffic.name}
            pairs = []
            for share, paper in zip(UTILISATIONS, published, strict=True):
                computed = round(bandwidth.gigabits_needed(traffic, share, step_seconds, sites), 4)
                figures = {"gigabits_per_second": computed, "paper": paper}
                rows.append({**setting, "utilisation": round(100 * share), **figures})
                pairs.append(f"{computed:.3g} ({paper:g})")
            table.add_row(f"{step_seconds:g} s, {sites} sites", traffic.name, *pairs)
    _print(table)
    return {"bandwidth": rows}


def report_checkpoints(seed: int) -> dict[str, object]:
    """Prints the efficiency of jobs that restart from checkpoints; returns it for `--json`.

    Each reference job has the value of Daly's exact formula, and the simulated time by cause.
    """
    badput = baselines.CHECKPOINT_CLASSES[1:]  # all but "useful"
    table = _table("data parallel with checkpoints, percent", "", "Daly", "simulated", *badput)
    rows = []
    for index, (name, job) in enumerate(baselines.known_jobs().items()):
        stream = draws.uniforms(seed, draws.CHECKPOINTS, index)
        simulated = baselines.simulate_job(job, CHECKPOINT_FAILURES, stream)
        shares = {"daly": baselines.daly_efficiency(job), **simulated}
        percent = {kind: round(100 * share, 3) for kind, share in shares.items()}
        rows.append({"name": name, **percent})
        table.add_row(name, *(f"{value:.1f}" for value in percent.values()))
    _print(table)
    return {"checkpoints": rows}


def report_scavenging(scenario: Scenario, trace: str) -> dict[str, object]:
    """Prints how much preemptible extra learners speed up a run; returns that for `--json`.

    It compares decoupled and data-parallel training. Each has its time to a fixed amount of work,
    relative to the base cluster alone, and its wasted time (badput). `trace` says when the extra
    learners are available.
    """
    settings = scenario.scavenging
    base = float(scenario.cluster.learners)
    availability = load_availability(scenario, trace)
    budget_seconds = settings.budget_days * DAY_SECONDS
    outcomes = {
        "decoupled": scavenging.simulate_decoupled(
            base, availability, budget_seconds, settings.join_seconds
        ),
        "data parallel": scavenging.simulate_data_parallel(
            base, availability, budget_seconds, settings.resize_seconds, settings.extended_step
        ),
    }
    ideal = scavenging.simulate_decoupled(base, availability, budget_seconds, 0.0).relative_time
    table = _table("time to the budget, base alone = 1", "", "time", "badput", "changes")
    rows = {}
    for name, outcome in outcomes.items():
        time = outcome.relative_time
        badput = 100 * (1 - outcome.shares["useful"])
        rows[name] = {"relative_time": time, "badput": badput, "changes": outcome.changes}
        table.add_row(name, f"{time:.4f}", f"{badput:.2f} %", str(outcome.changes))
    table.add_row("ideal: no overhead", f"{ideal:.4f}", "", "")
    _print(table)
    return {"scavenging": rows, "ideal": ideal}


def load_availability(scenario: Scenario, trace: str) -> Availability:
    """When extra, preemptible learners are available, from the value of `--scavenge`.

    "work" is during half of the work in each period, and "clock" during a fraction of its time.
    Anything else is the path of a trace file.
    """
    settings = scenario.scavenging
    base = float(scenario.cluster.learners)
    period_seconds = settings.period_hours * 3600.0
    if trace == "work":
        return scavenging.extra_by_work(base, settings.extra, period_seconds)
    if trace == "clock":
        return scavenging.extra_by_clock(settings.extra, period_seconds, settings.share)
    return read_trace(Path(trace))


def _print(table: Table | str) -> None:
    """Prints to stdout, 110 columns wide if it is not a terminal."""
    Console(width=None if sys.stdout.isatty() else WIDTH, highlight=False).print(table)


def cell_json(cell: Cell) -> dict[str, object]:
    """The simulated goodput and uptime of one cluster for `--json`, in percent."""
    return {
        "learners": cell.learners,
        "elastic": cell.elastic,
        "chips": cell.chips,
        "goodput": round(cell.goodput, 2),
        "uptime": round(cell.uptime, 2),
        "failures_clock": cell.clock,
        "goodput_error": round(cell.goodput_error, 3),
        "badput": {kind: round(share, 3) for kind, share in cell.badput.items()},
    }


def errors_json(errors: PaperErrors) -> dict[str, float]:
    """Deviations from the paper, in percentage points."""
    return {name: round(value, 3) for name, value in asdict(errors).items()}


def rounds_json(outcome: RoundsOutcome) -> dict[str, object]:
    """The statistics of simulated merge rounds for `--json`; fractions are in percent."""
    return {
        "opened": outcome.opened,
        "merges": outcome.merges,
        "contributors": list(outcome.contributors),
        "contributors_mean": round(outcome.contributors_mean, 3),
        "weights_effective": round(outcome.weights_effective, 3),
        "steps_between_versions": round(outcome.steps_between_versions, 3),
        "tokens": {kind: round(100 * share, 3) for kind, share in outcome.tokens.items()},
        "syncer_wait": round(100 * outcome.syncer_wait, 3),
    }


def paper_table(cells: Sequence[Cell], metric: str, title: str) -> Table:
    """Table 1, with the paper's figures in parentheses."""
    table = _table(title, "", *(f"{chips / 1e6:g} M" for chips in CHIPS))
    for row in TABLE_1:
        table.add_row(row.name, *beside_paper(cells, row, metric))
    return table


def errors_line(clock: str, errors: PaperErrors) -> str:
    """Summarizes one clock's deviation from the paper."""
    return (
        f"{clock} clock: {errors.mean:.2f} points from the paper on average over 60 figures "
        f"(goodput {errors.mean_goodput:.2f}, uptime {errors.mean_uptime:.2f}), "
        f"at most {errors.largest:.1f}\n"
    )


def cells_table(cells: Sequence[Cell]) -> Table:
    """A table of where one cluster's time goes, with a column for each failure model."""
    table = _table(
        "fraction of all chip time, percent", "", *(f"{cell.clock} clock" for cell in cells)
    )
    spread = (f"{cell.goodput:.2f} ± {cell.goodput_error:.2f}" for cell in cells)
    table.add_row("goodput (useful)", *spread)
    for kind in cells[0].badput:
        table.add_row(kind, *(f"{cell.badput[kind]:.2f}" for cell in cells))
    table.add_section()
    sums = (cell.goodput + sum(cell.badput.values()) for cell in cells)
    table.add_row("sum", *(f"{total:.2f}" for total in sums))
    table.add_row("uptime", *(f"{cell.uptime:.2f}" for cell in cells))
    for k in sorted({max(1, cells[0].learners // 2), cells[0].learners}):
        shares = (f"{cell.up_at_least[k]:.2f}" for cell in cells)
        table.add_row(f"at least {k} learners step", *shares)
    table.add_row("failures in a run", *(f"{cell.failures:,.0f}" for cell in cells))
    return table


def rounds_table(outcome: RoundsOutcome, barrier: BarrierOutcome, quorum: int) -> Table:
    """Statistics of the merge rounds, and the cost of a barrier for comparison."""
    table = _table(f"merge rounds, quorum {quorum}", "", "")
    table.add_row("merges", f"{outcome.merges:,} of {outcome.opened:,} opened")
    table.add_row("learners in a merge", f"{outcome.contributors_mean:.2f}")
    table.add_row("effective learners, by weight", f"{outcome.weights_effective:.2f}")
    table.add_row("steps between two versions", f"{outcome.steps_between_versions:.1f}")
    for kind, share in outcome.tokens.items():
        table.add_row(f"work {kind.replace('_', ' ')}", f"{100 * share:.1f} %")
    table.add_row("waiting for the syncer", f"{100 * outcome.syncer_wait:.2f} %")
    table.add_section()
    table.add_row("goodput with a barrier instead", f"{100 * barrier.goodput:.1f} %")
    table.add_row("waiting at that barrier", f"{100 * barrier.quorum_wait:.1f} %")
    return table


def _table(title: str, *columns: str) -> Table:
    table = Table(title=title, title_justify="left")
    for index, column in enumerate(columns):
        table.add_column(column, justify="right" if index else "left")
    return table
