"""The simulators: `replay simulate` plays seeds with faults, `goodput` models large clusters.

Heavy imports are inside the functions, so that `replay --help` answers at once.
"""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Iterator
from difflib import get_close_matches
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.process.command_line import AsJson
from decodiloco.process.progress import progress
from replay.cli.options import print_json
from replay.world.fault_plan import FAULT_KINDS
from streams.errors import UsageError

if TYPE_CHECKING:
    from replay.goodput.settings import Clock
    from replay.world.campaign import Campaign

GIT_SECONDS_MAX = 60.0  # for git to report the commit; then: the package version is used
SEED_RANGE = re.compile(r"(\d{1,15})\.\.(\d{1,15})")
SEED_MAX = 10**15
SEEDS_PER_CAMPAIGN_MAX = 1_000_000
DAYS = 1.4
SEEDS = 5
ROUNDS_DAYS = 0.25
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
    typer.Option(
        metavar="run.toml", help="With --tape: a config that sets run.end; else 1,000 steps."
    ),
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


def simulate(
    seed: Annotated[int | None, typer.Option(min=0, max=SEED_MAX, help="Simulate one run.")] = None,
    seeds: Annotated[
        str | None, typer.Option(metavar="A..B", help="Simulate many runs: seeds A to B - 1.")
    ] = None,
    faults: Annotated[
        str | None,
        typer.Option(
            metavar="NAMES",
            help="Inject only these faults, separated by commas: kinds (cut-off) or single faults "
            "(cut-off.1). `none` injects none; `list` prints all kinds.",
        ),
    ] = None,
    old_faults: Annotated[str | None, typer.Option("--hardships", hidden=True)] = None,
    merges: Annotated[int, typer.Option(min=1, max=100_000, help="Merges per run.")] = 200,
    folder: Annotated[
        Path, typer.Option("--dir", help="Folder for the tape and log of failing seeds.")
    ] = Path("runs/simulated"),
    keep: Annotated[
        bool, typer.Option("--keep", help="With --seed: also save a run that passes.")
    ] = False,
    processes: Annotated[
        int | None, typer.Option(min=1, max=1024, help="Runs in parallel; all cores by default.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Run syncers, mergers and learners in virtual time with faults, and check every invariant.

    Exits 1 if an invariant breaks, or if 200 seeds or more never took a rare branch. A failing seed
    is reduced to the faults that it needs, and saved for the other commands.
    """
    faults = old_faults if faults is None else faults  # --hardships is its former name
    if faults == "list":
        for name, kind in sorted(FAULT_KINDS.items()):
            print(f"{name:16} {kind.description}")
        return
    wanted = _parse_faults(faults)
    asked = _parse_seeds(seed, seeds)
    _check_folder(folder)
    from replay.world import campaign
    from replay.world.case import draw_scenario
    from replay.world.world import World

    if keep and seed is None:
        typer.echo("--keep needs --seed: only failing seeds are saved", err=True)
    expected = wanted or ()
    if wanted and seed is not None:
        expected = _injectable_faults(seed, wanted, merges)
    count = processes or os.cpu_count() or 1
    began = time.monotonic()
    with progress("simulating") as report:
        result = campaign.run_campaign(asked, wanted, folder, count, report, merges)
    seconds = time.monotonic() - began
    for name in expected:
        kind_name, _, _ = name.partition(".")
        was_injected = result.branches[f"hardship {kind_name}"] > 0
        if result.ok and not was_injected:
            typer.echo(f"no run reached the fault {name}; try other seeds or --merges", err=True)
    if keep and seed is not None and result.ok:
        world = World(draw_scenario(seed, wanted, merges))
        world.play()
        print(f"record: {campaign.save_record(world, folder / f'seed-{seed}')}")
    for line in _report_lines(result, seconds):
        print(line)
    if as_json:
        print_json(_as_json(result, seconds))
    if not result.ok:
        raise typer.Exit(1)


def _check_folder(folder: Path) -> None:
    """Raises UsageError if `--dir` could not be created, which is tried only once a seed fails."""
    nearest = next(path for path in (folder, *folder.absolute().parents) if path.exists())
    if not nearest.is_dir():
        raise UsageError(f"--dir {folder}: a file is in the way; choose another folder")


def _injectable_faults(seed: int, wanted: tuple[str, ...], merges: int) -> tuple[str, ...]:
    """Those of the `wanted` faults that this seed's run can have; prints a note on the others."""
    from replay.world.case import draw_scenario

    faults = draw_scenario(seed, wanted, merges).faults
    known = {name for fault in faults for name in (fault.kind, fault.name)}
    for name in wanted:
        if name not in known:
            typer.echo(f"seed {seed} has no fault {name}: it is not injected", err=True)
    return tuple(name for name in wanted if name in known)


def _parse_seeds(seed: int | None, seeds: str | None) -> range:
    """The seeds that `--seed` or `--seeds` names. Raises UsageError."""
    if (seed is None) == (seeds is None):
        raise UsageError("pass either --seed N or --seeds A..B")
    if seed is not None:
        return range(seed, seed + 1)
    match = SEED_RANGE.fullmatch(seeds or "")
    chosen = range(int(match[1]), int(match[2])) if match else range(0)
    if not chosen:
        raise UsageError(f"--seeds {seeds}: write it as A..B, such as 0..200; B is excluded")
    if len(chosen) > SEEDS_PER_CAMPAIGN_MAX:
        raise UsageError(f"--seeds {seeds}: at most {SEEDS_PER_CAMPAIGN_MAX:,} seeds at a time")
    return chosen


def _parse_faults(faults: str | None) -> tuple[str, ...] | None:
    """The names in `--faults`; None lets each seed draw its own. Raises UsageError."""
    if faults is None:
        return None
    names = () if faults in ("none", "") else tuple(faults.rstrip(",").split(","))
    for name in names:
        kind, dot, number = name.partition(".")
        has_bad_number = dot and not number.isdecimal()
        if kind not in FAULT_KINDS or has_bad_number:
            (nearest,) = get_close_matches(kind, FAULT_KINDS, n=1, cutoff=0.0)
            raise UsageError(
                f"unknown fault {name!r}; did you mean {nearest}? `--faults list` prints all kinds"
            )
    return names


def _report_lines(result: Campaign, seconds: float) -> Iterator[str]:
    """Yields the report on all simulated seeds: totals, checks by invariant, and failures.

    A branch that is never taken is a rare situation that so many seeds should have produced.
    """
    rate = 60 * result.seeds / max(seconds, 1e-9)
    yield (
        f"{result.seeds} seeds, {result.events:,} events, {result.merges:,} merges "
        f"(at least {result.merges_min or 0} in each), "
        f"{result.checked.total():,} checks in {seconds:.0f} s ({rate:.0f} seeds a minute)"
    )
    for name in sorted(result.checked):
        yield f"  {result.checked[name]:>12,}  {name}"
    for branch in result.missed:
        yield f"NEVER TAKEN: {branch}"
    if result.missed:
        yield "  try more seeds; if none takes a branch, no fault leads to it any more"
    for failed in result.failed:
        yield f"FAILED seed {failed.seed}, commit {code_version()}: {failed.what}"
        yield f"  reproduce: {failed.command}"
        yield f"  record: {failed.folder}"
    verdict = "" if result.failed else "; all invariants held"
    yield f"tape digest {result.tape_digest.hex()[:16]}{verdict}"


def _as_json(result: Campaign, seconds: float) -> dict[str, object]:
    """The fields that `replay simulate --json` prints."""
    return {
        "ok": result.ok,
        "seeds": result.seeds,
        "failed": [
            {
                "seed": failed.seed,
                "invariant": failed.invariant,
                "what": failed.what,
                "command": failed.command,
                "record": failed.folder,
            }
            for failed in result.failed
        ],
        "events": result.events,
        "merges": result.merges,
        "merges_min": result.merges_min or 0,
        "tape_digest": result.tape_digest.hex(),
        "checked": dict(result.checked),
        "branches": dict(result.branches),
        "never_taken": list(result.missed),
        "commit": code_version(),
        "seconds": round(seconds, 2),
    }


def code_version() -> str:
    """The git commit, with `-dirty` for local changes; outside a clone, the package version."""
    try:
        process = subprocess.run(
            ["git", "describe", "--always", "--dirty", "--abbrev=12"],
            cwd=Path(__file__).resolve().parent,
            capture_output=True,
            text=True,
            check=True,
            timeout=GIT_SECONDS_MAX,
        )
    except OSError, subprocess.SubprocessError:
        from importlib.metadata import version

        return f"version {version('decodiloco')}"
    return process.stdout.strip()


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
    with the same failures, for `decodiloco up --faults` or `replay retrain`.
    """
    from replay.goodput import reporting
    from replay.goodput.experiments import RunLength
    from replay.goodput.settings import parse_scenario

    _check_mode(table, [bandwidth, checkpoints, scavenge is not None], plot)
    has_other_mode = table or bandwidth or checkpoints
    _check_tape_options(tape, run, failures, has_other_mode, (days, seeds, rounds_days))
    cluster = _cluster_options(chips, learners, elastic)
    scenario = parse_scenario(settings or [], {"cluster": cluster})
    started = time.perf_counter()
    length = RunLength(days, seeds, seed)
    if tape is not None:
        from replay.goodput.synthetic_tape import summary_lines, write_tape  # loads torch

        scenario = scenario.with_clock(_parse_clocks(clock)[0])
        extra = None if scavenge is None else reporting.load_availability(scenario, scavenge)
        result = write_tape(scenario, tape, run, failures, seed, extra)
        count = scenario.cluster.learners + (extra.learners_max if extra else 0)
        print(*summary_lines(count, result), sep="\n")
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


def _cluster_options(chips: int | None, learners: int | None, elastic: bool) -> dict[str, int]:
    """The cluster's settings that options have changed. They take precedence over `--set`."""
    cluster = {"chips": chips, "learners": learners, "elastic": None if elastic else False}
    return {name: value for name, value in cluster.items() if value is not None}


def _parse_clocks(option: str) -> list[Clock]:
    if option not in CLOCKS:
        raise UsageError(f"--clock must be executed, wall or both, got {option}")
    return CLOCKS[option]


def _check_mode(table: bool, other_modes: list[bool], plot: list[Path] | None) -> None:
    if [table, *other_modes].count(True) > 1:
        raise UsageError("pass only one of --table, --bandwidth, --checkpoints and --scavenge")
    if plot and not table:
        raise UsageError("--plot requires --table")


def _check_tape_options(
    tape: Path | None,
    run: Path | None,
    failures: float | None,
    has_other_mode: bool,
    length: tuple[float, int, float],
) -> None:
    """Raises UsageError for options that need `--tape` without it, or conflict with it.

    `length` has the values of --days, --seeds and --rounds-days, which must be their defaults.
    """
    if tape is None:
        if run is not None or failures is not None:
            raise UsageError("--run and --failures require --tape")
        return
    if has_other_mode:
        raise UsageError("--tape cannot be combined with --table, --bandwidth or --checkpoints")
    if length != (DAYS, SEEDS, ROUNDS_DAYS):
        raise UsageError(
            "--tape cannot be combined with --days, --seeds or --rounds-days; set run.end"
        )
