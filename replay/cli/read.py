"""`replay record`, `show`, `state` and `table`. Imports are deferred to keep --help fast."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import closing
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.process.command_line import DEFAULT_RUN, AsJson, StoreEndpoint, either_spelling
from decodiloco.process.progress import progress
from replay.cli.export import LikeOption
from replay.cli.options import (
    LiveRunArgument,
    MergeOption,
    PositionOption,
    StepOption,
    StoreOption,
    TapeArgument,
    find_tape,
    ignore_broken_pipe,
    print_json,
    print_note,
    refuse_options,
)
from replay.cli.verify import follow
from streams.errors import UsageError

if TYPE_CHECKING:
    from replay.state.rebuilt_state import StateAt


def record(
    run: LiveRunArgument = DEFAULT_RUN,
    *,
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
    import asyncio

    from replay.tape.recording import RecordOutput, record_run

    with progress("recording") as report_progress:
        callbacks = RecordOutput(print_note, report_progress)
        recorded = asyncio.run(record_run(run, output, follow, callbacks))
    fields = {"tape": str(output), "run": recorded.run, "events": recorded.events}
    if as_json:
        print_json({**fields, "added": recorded.added, "digest": recorded.digest.hex()})
        return
    print(f"{output}: run {recorded.run}, {recorded.events} events ({recorded.added} new), sealed")


def show(
    place: TapeArgument = DEFAULT_RUN,
    learner: Annotated[str | None, typer.Option(help="Only events of this learner.")] = None,
    fragment: Annotated[int | None, typer.Option(min=0, help="Only this fragment.")] = None,
    first: Annotated[
        str,
        typer.Option(
            "--from", metavar="POSITION", help="First position; with --follow also `now`."
        ),
    ] = "1",
    last: Annotated[int | None, typer.Option("--to", min=1, help="Last position.")] = None,
    clocks: Annotated[
        bool, typer.Option("--clocks", help="Add vector clocks: what each sender had seen.")
    ] = False,
    following: Annotated[
        bool,
        typer.Option(
            "--follow", help="Print a live run's events as they arrive, until it is closed."
        ),
    ] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="With --follow: end with one JSON object.")
    ] = False,
) -> None:
    """Print the tape as a table: one row per event, one column per learner."""
    from replay.tables.events import TableFilter
    from replay.tables.printing import print_tape

    if following:
        filters = {"--learner": learner, "--fragment": fragment, "--to": last, "--clocks": clocks}
        refuse_options("not with --follow, which prints all events", filters)
        follow(place, first=first, as_json=as_json)
        return
    refuse_options("only with --follow; `replay table` writes data", {"--json": as_json})
    try:
        position = int(first)
    except ValueError:
        position = 0
    if position < 1:
        raise UsageError(f"--from must be a position >= 1, or `now` with --follow; got {first!r}")
    source = find_tape(place)
    with ignore_broken_pipe():
        print_tape(source, TableFilter(learner, fragment, position, last, clocks))


def state(
    place: TapeArgument = DEFAULT_RUN,
    position: PositionOption = None,
    merge: MergeOption = None,
    step: StepOption = None,
    fragment: Annotated[int | None, typer.Option(min=0, help="With --version.")] = None,
    version: Annotated[int | None, typer.Option(min=0, help="After this version's merge.")] = None,
    output: Annotated[
        Path | None, typer.Option("-o", "--output", help="Write the model (safetensors).")
    ] = None,
    momentum: Annotated[
        Path | None, typer.Option(help="Write the outer optimizer's state (safetensors).")
    ] = None,
    residual: Annotated[
        Path | None, typer.Option(help="Write the patches' quantization error (safetensors).")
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
    state digest of the next merge. --json has learners, open rounds, token accounts and the vector
    clock.
    """
    from replay.state.as_json import state_as_json
    from replay.state.moment import parse_moment
    from replay.state.rebuild import rebuild_state

    if like is not None and output is None:
        raise UsageError("--like describes the model file; name that file with -o")
    named = {"model": output, "momentum": momentum, "residual": residual}
    files = {what: path for what, path in named.items() if path is not None}
    if len({path.resolve() for path in files.values()}) < len(files):
        raise UsageError("-o, --momentum and --residual each need a file of their own")
    source = find_tape(place, store, store_endpoint).as_far_as_recorded(print_note)
    moment = parse_moment(
        position, either_spelling({"--merge": merge, "--step": step}), fragment, version
    )
    with progress("folding") as report_progress:
        rebuilt = rebuild_state(source, moment, report_progress, print_note, from_start)
    with closing(rebuilt):
        if files:
            _write_tensors(rebuilt, files, like)
        fields = state_as_json(rebuilt)
    if as_json:
        print_json(fields)
        return
    print(
        f"run {rebuilt.run} at position {rebuilt.position}: merge {rebuilt.step}, "
        f"{rebuilt.tokens:,} {rebuilt.opening.run.work_unit} trained"
    )
    if not files:  # whoever asks for a file wants the model, and not the proof
        print(f"merges of each fragment: {' '.join(map(str, rebuilt.versions))}")
        print(f"state digest {rebuilt.digest}")
        print(rebuilt.begun.description)
    for what, path in files.items():
        print(f"{what} written to {path}")


def _write_tensors(rebuilt: StateAt, files: Mapping[str, Path], like: str | None) -> None:
    """Rebuilds and writes those of "model", "momentum" and "residual" that `files` names."""
    from replay.export.choice import save_state
    from replay.state.weights_file import save_weights

    with progress("rebuilding") as report_progress:
        with_outer_state = files.keys() != {"model"}
        rebuilt.rebuild(with_outer_state, report_progress)
    if "model" in files:
        save_state(rebuilt, files["model"], like, print_note)
    for kind in ("momentum", "residual"):
        if kind in files:
            save_weights(files[kind], rebuilt.lazy_tensors(kind), rebuilt.origin)


class TableName(StrEnum):
    """The choices of `--what`."""

    MERGES = "merges"
    OFFERS = "offers"
    LEARNERS = "learners"
    EVALUATIONS = "evaluations"
    TRACE = "trace"


def table(
    place: TapeArgument = DEFAULT_RUN,
    *,
    output: Annotated[
        Path,
        typer.Option(
            "-o", "--output", help="A .csv or .parquet file; a trace is .json or .json.gz."
        ),
    ],
    what: Annotated[TableName, typer.Option(help="What a row is.")] = TableName.MERGES,
    norms: Annotated[
        bool, typer.Option("--norms", help="With --what offers: add the norm of each delta.")
    ] = False,
    first: Annotated[
        int | None, typer.Option("--from", min=1, help="For a trace: first position.")
    ] = None,
    last: Annotated[
        int | None, typer.Option("--to", min=1, help="For a trace: last position.")
    ] = None,
    store: StoreOption = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """Write a run's merges, deltas, learners or evaluations as CSV or Parquet, or a trace.

    In CSV, text that a spreadsheet would take for a formula gets a leading apostrophe. Parquet has
    the unchanged values.

    A trace is a timeline for Perfetto: a track of rounds for each fragment, a track of incarnations
    and deltas for each learner, and an arrow from each contribution to its merge.
    """
    from replay.tables.write import write_table
    from replay.tape.source import SinglePass

    if norms and what != TableName.OFFERS:
        raise UsageError("--norms adds columns to the table of deltas; add --what offers")
    if what == TableName.TRACE:
        if output.suffix.lower() in (".csv", ".parquet"):
            raise UsageError(f"-o {output}: a trace is JSON; name a .json or .json.gz file")
        refuse_options("a trace reads no blobs", {"--store": store})
        trace(
            place,
            output=output,
            first=first or 1,
            last=last,
            store_endpoint=store_endpoint,
            as_json=as_json,
        )
        return
    refuse_options("only with --what trace", {"--from": first, "--to": last})
    source = find_tape(place, store, store_endpoint)
    with progress("reading") as report_progress:
        tape = SinglePass(source, report_progress, print_note)
        rows = write_table(tape, what, output, norms)
    if as_json:
        fields = {"run": source.run, "file": str(output), "what": what, "rows": rows}
        print_json({**fields, "position": tape.position, "unsealed": tape.unsealed})
        return
    print(f"{output}: {what} of run {source.run} up to position {tape.position}, {rows:,} rows")


def trace(
    place: TapeArgument = DEFAULT_RUN,
    *,
    output: Annotated[Path, typer.Option("-o", "--output", help="A .json or .json.gz file.")],
    first: Annotated[int, typer.Option("--from", min=1, help="First position.")] = 1,
    last: Annotated[int | None, typer.Option("--to", min=1, help="Last position.")] = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """The same as `replay table --what trace`."""
    from replay.tables.write import write_trace
    from replay.tape.source import SinglePass

    if last is not None and last < first:
        raise UsageError(f"--to {last} is before --from {first}")
    source = find_tape(place, None, store_endpoint)
    with progress("reading") as report_progress:
        tape = SinglePass(source, report_progress, print_note)
        last = min(last, sys.maxsize) if last else None  # `islice` takes no more
        entries = write_trace(tape, output, first, last)
    if as_json:
        fields = {"run": source.run, "file": str(output), "entries": entries}
        print_json({**fields, "position": tape.position, "unsealed": tape.unsealed})
        return
    print(
        f"{output}: run {source.run} up to position {tape.position}, {entries:,} entries; "
        "open it in https://ui.perfetto.dev"
    )
