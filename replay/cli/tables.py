"""`replay table`: a run as CSV, Parquet or a trace. Imports are deferred to keep --help fast."""

from __future__ import annotations

import sys
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from decodiloco.process.command_line import DEFAULT_RUN, AsJson, StoreEndpoint
from replay.cli.options import (
    StoreOption,
    TapeArgument,
    find_tape,
    print_json,
    print_note,
    refuse_options,
)
from replay.progress import progress
from streams.errors import AskedWrongly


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
        bool, typer.Option("--norms", help="For offers: read the deltas' norms from the store.")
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
    """Write a run's merges, offers, learners or evaluations as CSV or Parquet, or a trace.

    In CSV, text that a spreadsheet would take for a formula gets a leading apostrophe. Parquet has
    the unchanged values. The columns are listed in docs/how-to/tables-and-trackers.md.

    A trace is a timeline for Perfetto: a track of rounds for each fragment, a track of incarnations
    and offers for each learner, and an arrow from each contribution to its merge.
    """
    from replay.tables.write import write_table
    from replay.tape.source import SinglePass

    if norms and what != TableName.OFFERS:
        raise AskedWrongly("--norms fills columns of the offers; add --what offers")
    if what == TableName.TRACE:
        if output.suffix.lower() in (".csv", ".parquet"):
            raise AskedWrongly(f"-o {output}: a trace is JSON; name a .json or .json.gz file")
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
        raise AskedWrongly(f"--to {last} is before --from {first}")
    source = find_tape(place, None, store_endpoint)
    with progress("reading") as report_progress:
        tape = SinglePass(source, report_progress, print_note)
        entries = write_trace(tape, output, first, last and min(last, sys.maxsize))
    if as_json:
        fields = {"run": source.run, "file": str(output), "entries": entries}
        print_json({**fields, "position": tape.position, "unsealed": tape.unsealed})
        return
    print(
        f"{output}: run {source.run} up to position {tape.position}, {entries:,} entries; "
        "open it in https://ui.perfetto.dev"
    )
