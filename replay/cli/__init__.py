"""The `replay` command: argument parsing and output.

Heavy modules are imported inside the commands to keep `replay --help` fast.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.process.command_line import (
    AsJson,
    StoreEndpoint,
    examples,
    new_program,
    run_program,
)
from replay.cli.diff import diff
from replay.cli.export import LikeOption, export
from replay.cli.follow import follow
from replay.cli.goodput import goodput
from replay.cli.options import (
    RUN_HELP,
    THREADS_MAX,
    StoreOption,
    TapeArgument,
    ignore_broken_pipe,
    print_json,
    print_note,
)
from replay.cli.page import report, watch
from replay.cli.retrain import retrain
from replay.cli.simulate import simulate
from replay.cli.tables import table, trace
from replay.progress import progress
from streams.errors import AskedWrongly, Corrupt

if TYPE_CHECKING:
    from replay.tape.source import TapeSource


app = new_program(
    "replay",
    "Read a run's tape: print its events, rebuild any state, verify its merges.",
    epilog=examples("replay show runs/demo --learner a", "replay verify runs/demo"),
    add_completion=False,
)


@app.command(
    short_help="Write a live run's tape to a file.",
    epilog=examples(
        "replay record runs/demo -o demo.tape",
        "replay record nats://127.0.0.1:4222/demo -o demo.tape --follow",
    ),
)
def record(
    run: Annotated[str, typer.Argument(metavar="RUN", help=RUN_HELP)],
    output: Annotated[Path, typer.Option("-o", "--output", help="The tape file.")],
    follow: Annotated[
        bool, typer.Option("--follow", help="Continue until the run is closed, or SIGTERM.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Write a live run's tape to a file, or append new events to a file of the same run.

    A complete file ends with a seal (a checksum). If the recorder is killed, run the same command
    again to continue the unsealed file.
    """
    from replay.tape.recording import RecordOutput, record_run

    with progress("recording") as report_progress:
        recorded = record_run(run, output, follow, RecordOutput(print_note, report_progress))
    fields = {"tape": str(output), "run": recorded.run, "events": recorded.events}
    if as_json:
        print_json({**fields, "added": recorded.added, "digest": recorded.digest.hex()})
        return
    print(f"{output}: run {recorded.run}, {recorded.events} events ({recorded.added} new), sealed")


@app.command(
    short_help="Print the tape as a table.",
    epilog=examples(
        "replay show runs/demo --from 100 --to 160",
        "replay show demo.tape --learner b --fragment 3 --clocks | less",
    ),
)
def show(
    place: TapeArgument,
    learner: Annotated[str | None, typer.Option(help="Only events of this learner.")] = None,
    fragment: Annotated[int | None, typer.Option(min=0, help="Only this fragment.")] = None,
    first: Annotated[int, typer.Option("--from", min=1, help="First position.")] = 1,
    last: Annotated[int | None, typer.Option("--to", min=1, help="Last position.")] = None,
    clocks: Annotated[
        bool, typer.Option("--clocks", help="Add vector clocks: what each sender had seen.")
    ] = False,
) -> None:
    """Print the tape as a table: one row per event, one column per learner."""
    from replay.tables.events import TableFilter
    from replay.tables.printing import print_tape
    from replay.tape.source import find_source

    source = find_source(place)
    print_note(source.note)
    with ignore_broken_pipe():
        print_tape(source, TableFilter(learner, fragment, first, last, clocks))


@app.command(
    epilog=examples(
        "replay state runs/demo --step 40 -o model.safetensors",
        "replay state demo.tape --fragment 3 --version 7 --from-start --json",
    )
)
def state(
    place: TapeArgument,
    position: Annotated[
        int | None, typer.Option("--at", min=1, metavar="POSITION", help="After this position.")
    ] = None,
    step: Annotated[int | None, typer.Option(min=0, help="After this merge; 0: opening.")] = None,
    fragment: Annotated[int | None, typer.Option(min=0, help="With --version.")] = None,
    version: Annotated[int | None, typer.Option(min=0, help="After this version's merge.")] = None,
    output: Annotated[
        Path | None, typer.Option("-o", "--output", help="Write the model (safetensors).")
    ] = None,
    like: LikeOption = None,
    from_start: Annotated[
        bool,
        typer.Option(
            "--from-start",
            help="Replay from the first event and check the whole tape; use no snapshot.",
        ),
    ] = False,
    store: StoreOption = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """Rebuild the merged model and the run's state at any moment.

    Replays the tape from the newest snapshot before that moment, and checks the result against the
    state digest of the next merge.
    """
    from replay.export.choice import save_state
    from replay.state.moment import parse_moment
    from replay.state.rebuild import rebuild_state, state_as_json
    from replay.tape.source import find_source

    if like is not None and output is None:
        raise AskedWrongly("--like describes the model file; name that file with -o")
    source = find_source(place, store, store_endpoint)
    print_note(source.note)
    moment = parse_moment(position, step, fragment, version)
    with progress("folding") as report_progress:
        rebuilt = rebuild_state(source, moment, report_progress, print_note, from_start)
    try:
        if output is not None:
            save_state(rebuilt, output, like, print_note)
        fields = state_as_json(rebuilt)
    finally:
        rebuilt.close()
    if as_json:
        print_json(fields)
        return
    print(
        f"run {rebuilt.run} at position {rebuilt.position}: step {rebuilt.step}, "
        f"{rebuilt.tokens:,} tokens trained"
    )
    print(f"versions {' '.join(map(str, rebuilt.versions))}")
    print(f"state digest {rebuilt.digest}")
    print(rebuilt.begun.description)
    if output is not None:
        print(f"model written to {output}")


@app.command(
    short_help="Check every digest and recompute every merge.",
    epilog=examples(
        "replay verify runs/demo",
        "replay verify demo.tape --store file:///backup/store --threads 2 --json",
    ),
)
def verify(
    place: TapeArgument,
    threads: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=THREADS_MAX,
            help="Merges to recompute in parallel; each needs its own memory. The result is the "
            "same. Default: the number of usable cores.",
            show_default=False,
        ),
    ] = None,
    fragments: Annotated[
        bool, typer.Option("--fragments", help="Break the token table down by fragment.")
    ] = False,
    invariants: Annotated[
        bool,
        typer.Option("--invariants", help="Also check every invariant and print the counts."),
    ] = False,
    store: StoreOption = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """Verify a run: check its hash chain and every digest, and recompute every merge.

    Reads every blob that the tape names. Reports the first difference and exits with 1.
    """
    from replay.tape.source import find_source
    from replay.verify.check_pool import difference_from
    from replay.verify.report import report_lines, result_as_json
    from replay.verify.verification import VerificationResult, verify_run

    try:
        source = find_source(place, store, store_endpoint)
    except Corrupt as error:  # the tape file's header is corrupt
        if as_json:
            result = VerificationResult("", place, first_difference=difference_from(error))
            print_json(result_as_json(result))
        raise
    print_note(source.note)
    with progress("verifying") as report_progress:
        result = verify_run(source, threads or usable_cores(), report_progress)
    for line in report_lines(result, by_fragment=fragments):
        print(line)
    fields = dict(result_as_json(result))
    if invariants and result.ok:
        fields["ok"], fields["invariants"] = _check_invariants(source, not result.synthetic)
    if as_json:
        print_json(fields)
    if not fields["ok"]:
        raise typer.Exit(1)


def usable_cores() -> int:
    """The number of cores that this process may run on."""
    try:
        cores = len(os.sched_getaffinity(0))
    except AttributeError:  # not Linux
        cores = os.cpu_count() or 1
    return min(cores, THREADS_MAX)


def _check_invariants(source: TapeSource, with_bytes: bool) -> tuple[bool, dict[str, int]]:
    """Checks and prints every invariant. Returns whether all held, and the counts by name."""
    from replay.invariants.recorded_run import check_recorded_run

    with progress("invariants") as report_progress:
        invariants, broken = check_recorded_run(source, report_progress, with_bytes)
    for each in invariants.all:
        if each.checked:
            print(f"{each.checked:>12,}  {each.name}: {each.description()}")
    if broken is not None:
        print(f"BROKEN: {broken}")
    return broken is None, {each.name: each.checked for each in invariants.all if each.checked}


app.command(
    short_help="Serve a page that shows a run, live and back in time.",
    epilog=examples("replay watch runs/demo", "replay watch demo.tape --at 400 --port 8000"),
)(watch)


app.command(
    short_help="Write that page as one HTML file.",
    epilog=examples(
        "replay report runs/demo -o run.html", "replay report demo.tape -o run.html --at 400"
    ),
)(report)


app.command(
    short_help="Write the model as a Hugging Face folder.",
    epilog=examples(
        "replay export runs/demo -o model",
        "replay export run.toml -o model --step 400 --like distilbert/distilgpt2 --dtype bfloat16",
    ),
)(export)


app.command(
    short_help="Write merges, offers or learners as CSV or Parquet.",
    epilog=examples(
        "replay table runs/demo -o merges.csv",
        "replay table runs/demo --what offers --norms -o offers.parquet",
    ),
)(table)


app.command(
    epilog=examples(
        "replay trace runs/demo -o trace.json",
        "replay trace demo.tape --from 100 --to 400 -o trace.json.gz",
    ),
)(trace)


app.command(
    short_help="Print or verify a live run's events as they arrive.",
    epilog=examples(
        "replay follow runs/demo --from now",
        "replay follow runs/demo --verify --alarm /run/decodiloco/alarm.json",
        "replay follow nats://host:4222/demo?key=viewer.key --verify --from 120000 --json",
    ),
)(follow)


app.command(
    short_help="Show where two tapes diverge.",
    epilog=examples(
        "replay diff runs/demo runs/demo/run.tape",
        "replay diff monday.tape tuesday.tape --merges 8",
        "replay diff runs/demo backup/run.tape --store-b file:///backup/store --bytes",
    ),
)(diff)


app.command(
    short_help="Repeat a run's training and compare every delta.",
    epilog=examples(
        "replay retrain runs/demo",
        "replay retrain demo.tape --learner b --until 400 --data 'texts/**/*.txt' --json",
    ),
)(retrain)


app.command(
    short_help="Simulate the goodput of a large cluster.",
    epilog=examples(
        "replay goodput --table --json",
        "replay goodput --chips 2400000 --learners 16 --days 28 --seeds 1",
        "replay goodput --chips 2400000 --tape runs/many --run run.toml",
    ),
)(goodput)


app.command(
    short_help="Run a cluster in virtual time, with injected faults.",
    epilog=examples(
        "replay simulate --seed 7",
        "replay simulate --seeds 0..200 --json",
        "replay simulate --seed 93 --faults cut-off,doubled-learner.0",
    ),
)(simulate)


def main() -> None:
    """The console script."""
    run_program(app)
