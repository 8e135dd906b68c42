"""Formats results as terminal tables and as JSON values."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict

from rich.console import Console
from rich.table import Table

from replay.goodput import bandwidth, baselines, paper
from replay.goodput.baselines import BarrierOutcome
from replay.goodput.experiments import Cell, PaperErrors
from replay.goodput.plot import paper_values, simulated_values
from replay.goodput.rounds import RoundsOutcome
from replay.goodput.scavenging import ScavengingOutcome

WIDTH = 110


def print_tables(*tables: Table | str) -> None:
    """Prints to stdout, 110 columns wide if it is not a terminal."""
    console = Console(width=None if sys.stdout.isatty() else WIDTH, highlight=False)
    for table in tables:
        console.print(table)


def cell_json(cell: Cell) -> dict[str, object]:
    """The fields of a cell, in percent."""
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
    """Token shares and the syncer wait are in percent."""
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
    table = _table(title, "", *(f"{chips / 1e6:g} M" for chips in paper.CHIPS))
    for row in paper.TABLE_1:
        pairs = zip(simulated_values(cells, row, metric), paper_values(row, metric), strict=True)
        table.add_row(row.name, *(f"{value:.1f} ({published})" for value, published in pairs))
    return table


def errors_line(clock: str, errors: PaperErrors) -> str:
    """Summarizes one clock's deviation from the paper."""
    return (
        f"{clock} clock: {errors.mean:.2f} points from the paper on average over 60 figures "
        f"(goodput {errors.mean_goodput:.2f}, uptime {errors.mean_uptime:.2f}), "
        f"at most {errors.largest:.1f}\n"
    )


def cells_table(cells: Sequence[Cell]) -> Table:
    """The time breakdown of one cluster, with one column per clock."""
    table = _table(
        "share of all chip time, percent", "", *(f"{cell.clock} clock" for cell in cells)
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
    table = _table(f"merge rounds, K = {quorum}", "", "")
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


def bandwidth_rows() -> list[dict[str, object]]:
    """Table 13: each computed figure with the paper's."""
    return [
        {
            "step_seconds": step_seconds,
            "sites": sites,
            "method": traffic.name,
            "utilisation": round(100 * utilisation),
            "gigabits_per_second": round(
                bandwidth.gigabits_needed(traffic, utilisation, step_seconds, sites), 4
            ),
            "paper": figure,
        }
        for (step_seconds, sites), methods in paper.TABLE_13.items()
        for traffic, published in zip(bandwidth.traffics(), methods, strict=True)
        for utilisation, figure in zip(paper.UTILISATIONS, published, strict=True)
    ]


def bandwidth_table(rows: Sequence[Mapping[str, object]]) -> Table:
    """One row per setting and method, with the paper's figures in parentheses."""
    headers = (f"{100 * utilisation:g} %" for utilisation in paper.UTILISATIONS)
    table = _table("Gbit/s for a compute utilisation, 5 B model", "step, sites", "method", *headers)
    width = len(paper.UTILISATIONS)
    for begin in range(0, len(rows), width):
        line = rows[begin : begin + width]
        pairs = (f"{cell['gigabits_per_second']:.3g} ({cell['paper']:g})" for cell in line)
        where = f"{line[0]['step_seconds']:g} s, {line[0]['sites']} sites"
        table.add_row(where, str(line[0]["method"]), *pairs)
    return table


def checkpoints_table(rows: Sequence[Mapping[str, float | str]]) -> Table:
    """The exact formula beside the simulation, and where the time went."""
    table = _table(
        "data parallel with checkpoints, percent", "", "Daly", "simulated",
        *baselines.CHECKPOINT_CLASSES[1:],
    )  # fmt: skip
    for row in rows:
        numbers = (f"{row[name]:.1f}" for name in ("daly", *baselines.CHECKPOINT_CLASSES))
        table.add_row(str(row["name"]), *numbers)
    return table


def scavenging_table(outcomes: Mapping[str, ScavengingOutcome], ideal: float) -> Table:
    """Time to the token budget relative to the base cluster, and badput."""
    table = _table("time to the budget, base alone = 1", "", "time", "badput", "changes")
    for name, outcome in outcomes.items():
        badput = 100 * (1 - outcome.shares["useful"])
        table.add_row(name, f"{outcome.relative_time:.4f}", f"{badput:.2f} %", str(outcome.changes))
    table.add_row("ideal: no overhead", f"{ideal:.4f}", "", "")
    return table


def _table(title: str, *columns: str) -> Table:
    table = Table(title=title, title_justify="left")
    for index, column in enumerate(columns):
        table.add_column(column, justify="right" if index else "left")
    return table
