"""The `replay goodput` command. Heavy imports are local to keep `replay --help` fast."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.process.command_line import AsJson
from replay.cli.options import print_json
from streams.errors import AskedWrongly

if TYPE_CHECKING:
    from replay.goodput.settings import Clock

DAYS, SEEDS, ROUNDS_DAYS = 1.4, 5, 0.25
CLOCKS: dict[str, list[Clock]] = {
    "executed": ["executed"],
    "wall": ["wall"],
    "both": ["executed", "wall"],
}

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
    from replay.goodput import reporting
    from replay.goodput.experiments import RunLength
    from replay.goodput.settings import parse_scenario

    _check_mode(table, [bandwidth, checkpoints, scavenge is not None], plot)
    has_other_mode = table or bandwidth or checkpoints
    _check_tape_options(tape, run, failures, has_other_mode, (days, seeds, rounds_days))
    cluster = {"chips": chips, "learners": learners, "elastic": None if elastic else False}
    overrides = {name: value for name, value in cluster.items() if value is not None}
    scenario = parse_scenario(settings or [], {"cluster": overrides})
    started, length = time.perf_counter(), RunLength(days, seeds, seed)
    if tape is not None and run is not None:
        from replay.goodput.synthetic_tape import summary_lines, write_tape  # loads torch

        scenario = scenario.with_clock(_parse_clocks(clock)[0])
        extra = None if scavenge is None else reporting.load_availability(scenario, scavenge)
        result = write_tape(scenario, tape, run, failures, seed, extra)
        print(*summary_lines(run, result), sep="\n")
    elif table:
        result = reporting.report_table(scenario, _parse_clocks(clock), length, plot or [])
    elif bandwidth:
        result = reporting.report_bandwidth()
    elif checkpoints:
        result = reporting.report_checkpoints(seed)
    elif scavenge is not None:
        result = reporting.report_scavenging(scenario, scavenge)
    else:
        result = reporting.report_cluster(scenario, _parse_clocks(clock), length, rounds_days)
    if as_json:
        seconds = round(time.perf_counter() - started, 3)
        print_json({**result, "seconds": seconds})


def _parse_clocks(option: str) -> list[Clock]:
    if option not in CLOCKS:
        raise AskedWrongly(f"--clock must be executed, wall or both, got {option}")
    return CLOCKS[option]


def _check_mode(table: bool, other_modes: list[bool], plot: list[Path] | None) -> None:
    if table + sum(other_modes) > 1:
        raise AskedWrongly("pass only one of --table, --bandwidth, --checkpoints and --scavenge")
    if plot and not table:
        raise AskedWrongly("--plot requires --table")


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
