"""The modes of `replay goodput`: each prints its tables and returns the fields of `--json`.

`write_plot` plots the simulated table 1 as lines and the paper's figures as points. SVG and HTML
output is self-contained and needs no library. PNG output imports matplotlib, from the optional
extra `plots`.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from html import escape
from pathlib import Path

from rich.console import Console
from rich.table import Table

from decodiloco.config.availability import Availability
from decodiloco.config.spot_trace import read_trace
from decodiloco.errors import ConfigInvalid
from decodiloco.process.progress import progress
from replay.errors import Unwritable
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
from replay.goodput.paper import CHIPS, TABLE_1, TABLE_13, UTILISATIONS, PaperRow
from replay.goodput.rounds import RoundsOutcome
from replay.goodput.settings import DAY_SECONDS, Clock, Scenario
from streams.errors import os_errors_as

CHECKPOINT_FAILURES = 20_000
WIDTH = 110

COLOURS = ("#b2182b", "#ef8a62", "#8073ac", "#5aae61", "#2166ac", "#01665e")
PANEL_WIDTH, PANEL_HEIGHT, MARGIN = 420, 320, 48
PANELS = ("goodput", "uptime")


def report_table(
    scenario: Scenario, clocks: list[Clock], length: RunLength, plots: list[Path]
) -> dict[str, object]:
    """The paper's table 1, for each clock."""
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
    """One cluster, and its merge rounds under the first clock."""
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
    """Table 13: one row per setting and method, with the paper's figures in parentheses."""
    headers = (f"{100 * utilisation:g} %" for utilisation in UTILISATIONS)
    table = _table("Gbit/s for a compute utilisation, 5 B model", "step, sites", "method", *headers)
    rows = []
    for (step_seconds, sites), methods in TABLE_13.items():
        for traffic, published in zip(bandwidth.traffics(), methods, strict=True):
            setting = {"step_seconds": step_seconds, "sites": sites, "method": traffic.name}
            pairs = []
            for share, paper in zip(UTILISATIONS, published, strict=True):
                ours = round(bandwidth.gigabits_needed(traffic, share, step_seconds, sites), 4)
                figures = {"gigabits_per_second": ours, "paper": paper}
                rows.append({**setting, "utilisation": round(100 * share), **figures})
                pairs.append(f"{ours:.3g} ({paper:g})")
            table.add_row(f"{step_seconds:g} s, {sites} sites", traffic.name, *pairs)
    _print(table)
    return {"bandwidth": rows}


def report_checkpoints(seed: int) -> dict[str, object]:
    """The exact formula beside the simulation, and where the time went."""
    badput = baselines.CHECKPOINT_CLASSES[1:]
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
    """Time to the token budget relative to the base cluster, and badput."""
    settings, base = scenario.scavenging, float(scenario.cluster.learners)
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
        time, badput = outcome.relative_time, 100 * (1 - outcome.shares["useful"])
        rows[name] = {"relative_time": time, "badput": badput, "changes": outcome.changes}
        table.add_row(name, f"{time:.4f}", f"{badput:.2f} %", str(outcome.changes))
    table.add_row("ideal: no overhead", f"{ideal:.4f}", "", "")
    _print(table)
    return {"scavenging": rows, "ideal": ideal}


def load_availability(scenario: Scenario, trace: str) -> Availability:
    """The extra learners that `--scavenge` names."""
    settings, base = scenario.scavenging, float(scenario.cluster.learners)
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
    table = _table(title, "", *(f"{chips / 1e6:g} M" for chips in CHIPS))
    for row in TABLE_1:
        table.add_row(row.name, *_beside_paper(cells, row, metric))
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


def write_plot(path: Path, cells: Sequence[Cell]) -> None:
    """Writes PNG, SVG or HTML, depending on the suffix. An SVG shows only the first clock."""
    clocks: dict[str, list[Cell]] = {}
    for cell in cells:
        clocks.setdefault(cell.clock, []).append(cell)
    suffix = path.suffix.lower()
    with os_errors_as(Unwritable, str(path)):
        if suffix == ".png":
            _png(path, clocks)
        elif suffix == ".svg":
            path.write_text(svg_of(next(iter(clocks.values()))), encoding="utf-8")
        elif suffix in (".html", ".htm"):
            path.write_text(html_of(clocks), encoding="utf-8")
        else:
            raise ConfigInvalid(f"--plot {path}: the name must end in .html, .svg or .png")


def html_of(clocks: dict[str, list[Cell]]) -> str:
    """A page with a picture and a table of numbers for each clock."""
    parts = [
        "<!doctype html><html lang='en'><meta charset='utf-8'><title>Goodput</title>",
        "<style>body{font:14px sans-serif;margin:2em;max-width:60em}td,th{padding:2px 10px;"
        "text-align:right}th:first-child,td:first-child{text-align:left}</style>",
        "<h1>Goodput and uptime by number of chips</h1>",
        "<p>Lines: simulated. Rings: table 1 of arXiv 2604.21428v1. Percent of all chip time.</p>",
    ]
    for clock, cells in clocks.items():
        parts += [f"<h2>Failures by the {escape(clock)} clock</h2>", svg_of(cells)]
        parts += [_html_table(cells, metric) for metric in PANELS]
    return "\n".join([*parts, "</html>"]) + "\n"


def svg_of(cells: Sequence[Cell]) -> str:
    """Two panels, goodput and uptime, over chips on a logarithmic scale."""
    width = 2 * (PANEL_WIDTH + MARGIN) + 170
    height = PANEL_HEIGHT + 2 * MARGIN
    lines = [
        f"<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='{height}' "
        f"viewBox='0 0 {width} {height}' font-family='sans-serif' font-size='12'>",
        f"<rect width='{width}' height='{height}' fill='white'/>",
    ]
    for index, metric in enumerate(PANELS):
        left = MARGIN + index * (PANEL_WIDTH + MARGIN)
        lines += _axes(left, metric)
        for row, colour in zip(TABLE_1, COLOURS, strict=True):
            lines += _line(
                left, row, colour, simulated_values(cells, row, metric), paper_values(row, metric)
            )
    legend = 2 * (PANEL_WIDTH + MARGIN) + 12
    for index, (row, colour) in enumerate(zip(TABLE_1, COLOURS, strict=True)):
        y = MARGIN + 20 + 20 * index
        lines.append(f"<rect x='{legend}' y='{y - 6}' width='16' height='3' fill='{colour}'/>")
        lines.append(f"<text x='{legend + 22}' y='{y}'>{escape(row.name)}</text>")
    return "\n".join([*lines, "</svg>"])


def _axes(left: float, metric: str) -> Iterator[str]:
    top, bottom = MARGIN, MARGIN + PANEL_HEIGHT
    yield f"<text x='{left}' y='{top - 14}' font-weight='bold'>{metric}, %</text>"
    for percent in range(0, 101, 20):
        y = round(_y(percent), 1)
        yield f"<line x1='{left}' y1='{y}' x2='{left + PANEL_WIDTH}' y2='{y}' stroke='#ddd'/>"
        yield f"<text x='{left - 6}' y='{y + 4}' text-anchor='end'>{percent}</text>"
    for chips in CHIPS:
        x = _x(left, chips)
        yield f"<text x='{x}' y='{bottom + 18}' text-anchor='middle'>{chips / 1e6:g} M</text>"
    middle = left + PANEL_WIDTH / 2
    yield f"<text x='{middle}' y='{bottom + 38}' text-anchor='middle'>chips</text>"


def _line(
    left: float, row: PaperRow, colour: str, simulated: Sequence[float], published: Sequence[int]
) -> Iterator[str]:
    points = [(_x(left, chips), _y(value)) for chips, value in zip(CHIPS, simulated, strict=True)]
    path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    dashes = "" if row.elastic else " stroke-dasharray='5 3'"
    yield f"<polyline points='{path}' fill='none' stroke='{colour}' stroke-width='2'{dashes}/>"
    for chips, value in zip(CHIPS, published, strict=True):
        x, y = _x(left, chips), _y(value)
        yield f"<circle cx='{x:.1f}' cy='{y:.1f}' r='4' fill='none' stroke='{colour}'/>"


def _html_table(cells: Sequence[Cell], metric: str) -> str:
    headers = "".join(f"<th>{chips / 1e6:g} M</th>" for chips in CHIPS)
    rows = [f"<tr><th>{metric}, ours (paper)</th>{headers}</tr>"]
    for row in TABLE_1:
        columns = "".join(f"<td>{text}</td>" for text in _beside_paper(cells, row, metric))
        rows.append(f"<tr><td>{escape(row.name)}</td>{columns}</tr>")
    return "<table>" + "\n".join(rows) + "</table>"


def _png(path: Path, clocks: dict[str, list[Cell]]) -> None:
    try:
        from matplotlib.backends.backend_agg import FigureCanvasAgg
        from matplotlib.figure import Figure
    except ImportError:
        raise ConfigInvalid(
            f"--plot {path}: a PNG needs matplotlib, the extra `plots` "
            "(pip install 'decodiloco[plots]'); .html and .svg work without it"
        ) from None
    figure = Figure(figsize=(12.5, 4.2 * len(clocks)), layout="constrained")
    FigureCanvasAgg(figure)
    axes = figure.subplots(len(clocks), len(PANELS), squeeze=False)
    for line, (clock, cells) in zip(axes, clocks.items(), strict=True):
        for axis, metric in zip(line, PANELS, strict=True):
            for row, colour in zip(TABLE_1, COLOURS, strict=True):
                style = "-" if row.elastic else "--"
                simulated = simulated_values(cells, row, metric)
                axis.plot(CHIPS, simulated, style, color=colour, label=row.name)
                axis.plot(
                    CHIPS, paper_values(row, metric), "o", mfc="none", color=colour, clip_on=False
                )
            axis.set_xscale("log")
            axis.set_xticks(CHIPS, [f"{chips / 1e6:g} M" for chips in CHIPS])
            axis.minorticks_off()
            axis.set_ylim(0, 102)
            axis.set_axisbelow(True)
            axis.grid(axis="y", color="#dddddd")
            axis.spines[["top", "right"]].set_visible(False)
            axis.set_title(f"{metric}, %: failures by the {clock} clock", loc="left")
    for axis in axes[-1]:
        axis.set_xlabel("chips (lines: simulated; rings: the paper)")
    handles, names = axes[0][0].get_legend_handles_labels()
    figure.legend(handles, names, loc="outside right center", frameon=False)
    figure.savefig(path, dpi=120, metadata={"Software": None})


def simulated_values(cells: Sequence[Cell], row: PaperRow, metric: str) -> list[float]:
    """The simulated values to plot."""
    by_cluster = {(cell.learners, cell.elastic, cell.chips): cell for cell in cells}
    row_cells = [by_cluster[row.learners, row.elastic, chips] for chips in CHIPS]
    return [cell.goodput if metric == "goodput" else cell.uptime for cell in row_cells]


def paper_values(row: PaperRow, metric: str) -> Sequence[int]:
    return row.goodput if metric == "goodput" else row.uptime


def _beside_paper(cells: Sequence[Cell], row: PaperRow, metric: str) -> list[str]:
    pairs = zip(simulated_values(cells, row, metric), paper_values(row, metric), strict=True)
    return [f"{value:.1f} ({published})" for value, published in pairs]


def _x(left: float, chips: int) -> float:
    share = math.log(chips / CHIPS[0]) / math.log(CHIPS[-1] / CHIPS[0])
    return left + 20 + share * (PANEL_WIDTH - 40)


def _y(percent: float) -> float:
    return MARGIN + PANEL_HEIGHT * (1 - percent / 100)
