"""The `replay goodput` command. Heavy imports are local to keep `replay --help` fast."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.process.command_line import AsJson
from replay.cli.options import print_json
from replay.progress import progress
from streams.errors import AskedWrongly

if TYPE_CHECKING:
    from decodiloco.config.availability import Availability
    from replay.goodput.experiments import RunLength
    from replay.goodput.settings import Clock, Scenario

CHECKPOINT_FAILURES = 20_000
DAYS, SEEDS, ROUNDS_DAYS = 1.4, 5, 0.25

TraceOption = Annotated[
    str | None,
    typer.Option(
        metavar="TRACE",
        help="Simulate preemptible extra learners: a trace file (JSON or CSV), `work` (available "
        "for half of the work) or `clock` (available for part of each day).",
    ),
]
SetOption = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="A setting, e.g. costs.up_seconds=25."),
]
TapeOption = Annotated[
    Path | None,
    typer.Option(metavar="DIR", help="Write a synthetic tape for this cluster into DIR."),
]
RunOption = Annotated[
    Path | None,
    typer.Option(metavar="run.toml", help="With --tape: the run's config. It must set run.end."),
]
FailuresOption = Annotated[
    float | None,
    typer.Option(
        min=0.001,
        max=1e6,
        help="With --tape: scale time so that the run has about this many failures. By default, "
        "time is not scaled.",
    ),
]
PlotOption = Annotated[
    list[Path] | None,
    typer.Option(metavar="FILE", help="With --table: a .html, .svg or .png to write."),
]


def goodput(
    table: Annotated[
        bool, typer.Option("--table", help="Reproduce the paper's table 1 (30 clusters).")
    ] = False,
    bandwidth: Annotated[
        bool, typer.Option("--bandwidth", help="The paper's table 13: Gbit/s by utilisation.")
    ] = False,
    checkpoints: Annotated[
        bool, typer.Option("--checkpoints", help="Compare checkpointed jobs with Daly's formula.")
    ] = False,
    scavenge: TraceOption = None,
    chips: Annotated[int | None, typer.Option(help="Chips; 1,200,000 by default.")] = None,
    learners: Annotated[int | None, typer.Option(help="Learners; 8 by default.")] = None,
    elastic: Annotated[
        bool, typer.Option(help="Learners keep training on their remaining slices.")
    ] = True,
    clock: Annotated[
        str, typer.Option(help="When chips fail: executed, wall, or both side by side.")
    ] = "both",
    days: Annotated[float, typer.Option(min=0.001, max=3650, help="Length of a run.")] = DAYS,
    seeds: Annotated[int, typer.Option(min=1, max=10_000, help="Number of runs.")] = SEEDS,
    seed: Annotated[int, typer.Option(min=0, max=2**63, help="The first seed.")] = 0,
    rounds_days: Annotated[
        float, typer.Option(min=0, max=365, help="Days of merge rounds to simulate; 0: none.")
    ] = ROUNDS_DAYS,
    settings: SetOption = None,
    plot: PlotOption = None,
    tape: TapeOption = None,
    run: RunOption = None,
    failures: FailuresOption = None,
    as_json: AsJson = False,
) -> None:
    """Simulate millions of chips: goodput, uptime, and where the rest of the time goes.

    Without --table, --bandwidth, --checkpoints or --scavenge, simulates one cluster and its merge
    rounds. The same seed gives the same figures on any machine. --tape writes a synthetic tape
    with the same failures, on which `replay retrain` can train a small model.
    """
    from replay.goodput.experiments import RunLength
    from replay.goodput.settings import parse_scenario

    modes = [table, bandwidth, checkpoints, scavenge is not None]
    if sum(modes) > 1:
        raise AskedWrongly("pass only one of --table, --bandwidth, --checkpoints and --scavenge")
    if plot and not table:
        raise AskedWrongly("--plot requires --table")
    has_other_mode = table or bandwidth or checkpoints
    _check_tape_options(tape, run, failures, has_other_mode, (days, seeds, rounds_days))
    cluster = {"chips": chips, "learners": learners, "elastic": None if elastic else False}
    overrides = {name: value for name, value in cluster.items() if value is not None}
    scenario = parse_scenario(settings or [], {"cluster": overrides})
    started, length = time.perf_counter(), RunLength(days, seeds, seed)
    if tape is not None and run is not None:
        scenario = scenario.with_clock(_parse_clocks(clock)[0])
        result = _write_tape(scenario, tape, run, failures, seed, scavenge)
    elif table:
        result = _simulate_table(scenario, _parse_clocks(clock), length, plot or [])
    elif bandwidth:
        result = _show_bandwidth()
    elif checkpoints:
        result = _simulate_checkpoints(seed)
    elif scavenge is not None:
        result = _simulate_scavenging(scenario, scavenge)
    else:
        result = _simulate_cluster(scenario, _parse_clocks(clock), length, rounds_days)
    if as_json:
        seconds = round(time.perf_counter() - started, 3)
        print_json({**result, "seconds": seconds})


def _parse_clocks(option: str) -> list[Clock]:
    match option:
        case "executed":
            return ["executed"]
        case "wall":
            return ["wall"]
        case "both":
            return ["executed", "wall"]
    raise AskedWrongly(f"--clock must be executed, wall or both, got {option}")


def _simulate_table(
    scenario: Scenario, clocks: list[Clock], length: RunLength, plots: list[Path]
) -> Mapping[str, object]:
    from replay.goodput import reporting
    from replay.goodput.experiments import compare_with_paper, simulate_table
    from replay.goodput.reporting import write_plot

    with progress("simulating") as report_progress:
        cells = list(simulate_table(scenario, clocks, length, report_progress))
    errors = {}
    for clock in clocks:
        clock_cells = [cell for cell in cells if cell.clock == clock]
        errors[clock] = compare_with_paper(clock_cells)
        for metric in ("goodput", "uptime"):
            title = f"{metric}, percent: {clock} clock, ours (paper)"
            reporting.print_tables(reporting.paper_table(clock_cells, metric, title))
        reporting.print_tables(reporting.errors_line(clock, errors[clock]))
    for path in plots:
        write_plot(path, cells)
    return {
        "cells": [reporting.cell_json(cell) for cell in cells],
        "errors": {clock: reporting.errors_json(error) for clock, error in errors.items()},
    }


def _simulate_cluster(
    scenario: Scenario, clocks: list[Clock], length: RunLength, rounds_days: float
) -> Mapping[str, object]:
    from replay.goodput import reporting
    from replay.goodput.experiments import simulate_barrier, simulate_cell, simulate_rounds

    cells = []
    with progress("simulating") as report_progress:
        for done, clock in enumerate(clocks, 1):
            cells.append(simulate_cell(scenario.with_clock(clock), length))
            report_progress(done, len(clocks))
    reporting.print_tables(reporting.cells_table(cells))
    result: dict[str, object] = {"cells": [reporting.cell_json(cell) for cell in cells]}
    if rounds_days:
        first = scenario.with_clock(clocks[0])
        rounds = simulate_rounds(first, rounds_days, length.seed)
        barrier = simulate_barrier(first, rounds_days, length.seed)
        reporting.print_tables(reporting.rounds_table(rounds, barrier, scenario.sync.quorum))
        result["rounds"] = reporting.rounds_json(rounds)
        result["barrier"] = {
            "goodput": round(100 * barrier.goodput, 3),
            "quorum_wait": round(100 * barrier.quorum_wait, 3),
        }
    return result


def _show_bandwidth() -> Mapping[str, object]:
    from replay.goodput import reporting

    rows = reporting.bandwidth_rows()
    reporting.print_tables(reporting.bandwidth_table(rows))
    return {"bandwidth": rows}


def _simulate_checkpoints(seed: int) -> Mapping[str, object]:
    from replay.goodput import draws, reporting
    from replay.goodput.baselines import daly_efficiency, known_jobs, simulate_job

    rows: list[dict[str, float | str]] = []
    for index, known in enumerate(known_jobs()):
        stream = draws.uniforms(seed, draws.CHECKPOINTS, index)
        shares = simulate_job(known.job, CHECKPOINT_FAILURES, stream)
        percent = {kind: round(100 * share, 3) for kind, share in shares.items()}
        rows.append(
            {"name": known.name, "daly": round(100 * daly_efficiency(known.job), 3), **percent}
        )
    reporting.print_tables(reporting.checkpoints_table(rows))
    return {"checkpoints": rows}


def _check_tape_options(
    tape: Path | None,
    run: Path | None,
    failures: float | None,
    has_other_mode: bool,
    length: tuple[float, int, float],
) -> None:
    if tape is None:
        if run is not None or failures is not None:
            raise AskedWrongly("--run and --failures require --tape")
        return
    if run is None:
        raise AskedWrongly("--tape requires a run config: pass --run run.toml")
    if has_other_mode:
        raise AskedWrongly("--tape cannot be combined with --table, --bandwidth or --checkpoints")
    if length != (DAYS, SEEDS, ROUNDS_DAYS):
        raise AskedWrongly(
            "--tape cannot be combined with --days, --seeds or --rounds-days; set run.end"
        )


def _write_tape(
    scenario: Scenario,
    tape: Path,
    run: Path,
    failures: float | None,
    seed: int,
    trace: str | None,
) -> Mapping[str, object]:
    from replay.goodput.synthetic_tape import TapeRequest, summary_lines, write_tape

    availability = None if trace is None else _load_availability(scenario, trace)
    summary = write_tape(scenario, TapeRequest(tape, run, failures, seed), availability)
    for line in summary_lines(run, summary):
        print(line)
    return summary


def _load_availability(scenario: Scenario, trace: str) -> Availability:
    from decodiloco.config.spot_trace import read_trace
    from replay.goodput import scavenging

    settings, base = scenario.scavenging, float(scenario.cluster.learners)
    period_seconds = settings.period_hours * 3600.0
    if trace == "work":
        return scavenging.extra_by_work(base, settings.extra, period_seconds)
    if trace == "clock":
        return scavenging.extra_by_clock(settings.extra, period_seconds, settings.share)
    return read_trace(Path(trace))


def _simulate_scavenging(scenario: Scenario, trace: str) -> Mapping[str, object]:
    from replay.goodput import reporting, scavenging
    from replay.goodput.settings import DAY_SECONDS

    settings, base = scenario.scavenging, float(scenario.cluster.learners)
    availability = _load_availability(scenario, trace)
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
    reporting.print_tables(reporting.scavenging_table(outcomes, ideal))
    return {
        "scavenging": {
            name: {
                "relative_time": outcome.relative_time
                if math.isfinite(outcome.relative_time)
                else None,
                "badput": 100 * (1 - outcome.shares["useful"]),
                "changes": outcome.changes,
            }
            for name, outcome in outcomes.items()
        },
        "ideal": ideal,
    }
