"""The command `replay table`. It imports its code when it runs, so that `--help` is fast."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from decodiloco.process.command_line import AsJson, StoreEndpoint
from replay.options import StoreOption, TapeArgument, print_json, print_note
from replay.progress import progress
from streams.errors import AskedWrongly


class TableName(StrEnum):
    """The choices of `--what`."""

    MERGES = "merges"
    OFFERS = "offers"
    LEARNERS = "learners"
    EVALUATIONS = "evaluations"


def table(
    place: TapeArgument,
    output: Annotated[Path, typer.Option("-o", "--output", help="A .csv or .parquet file.")],
    what: Annotated[TableName, typer.Option(help="What a row is.")] = TableName.MERGES,
    norms: Annotated[
        bool, typer.Option("--norms", help="For offers: read the deltas' norms from the store.")
    ] = False,
    store: StoreOption = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """Write a run's merges, offers, learners or evaluations as CSV or Parquet.

    In CSV, text that a spreadsheet would take for a formula gets a leading apostrophe. Parquet has
    the unchanged values. The columns are listed in docs/how-to/tables-and-trackers.md.
    """
    from replay.table.write import write_table
    from replay.tape.single_pass import SinglePass
    from replay.tape.source import find_source

    if norms and what != TableName.OFFERS:
        raise AskedWrongly("--norms fills columns of the offers; add --what offers")
    source = find_source(place, store, store_endpoint)
    print_note(source.note)
    with progress("reading") as report_progress:
        tape = SinglePass(source, report_progress, print_note)
        rows = write_table(tape, what, output, norms)
    if as_json:
        fields = {"run": source.run, "file": str(output), "what": what, "rows": rows}
        print_json({**fields, "position": tape.position, "unsealed": tape.unsealed})
        return
    print(f"{output}: {what} of run {source.run} up to position {tape.position}, {rows:,} rows")
