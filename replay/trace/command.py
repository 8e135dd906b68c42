"""The command `replay trace`. It imports its code when it runs, so that `--help` is fast."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from decodiloco.process.command_line import AsJson, StoreEndpoint
from replay.options import TapeArgument, print_json, print_note
from replay.progress import progress
from streams.errors import AskedWrongly


def trace(
    place: TapeArgument,
    output: Annotated[Path, typer.Option("-o", "--output", help="A .json or .json.gz file.")],
    first: Annotated[int, typer.Option("--from", min=1, help="First position.")] = 1,
    last: Annotated[int | None, typer.Option("--to", min=1, help="Last position.")] = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """Write a run as a timeline for Perfetto.

    It has a track of rounds for each fragment, a track of incarnations and offers for each learner,
    and an arrow from each contribution to its merge.
    """
    from replay.tape.single_pass import SinglePass
    from replay.tape.source import find_source
    from replay.trace.write import write_trace

    if last is not None and last < first:
        raise AskedWrongly(f"--to {last} is before --from {first}")
    source = find_source(place, None, store_endpoint)
    print_note(source.note)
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
