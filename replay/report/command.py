"""The `replay report` command. Heavy modules are imported late to keep `--help` fast."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from decodiloco.process.command_line import AsJson, StoreEndpoint
from replay.options import StoreOption, TapeArgument, print_json, print_note
from replay.progress import progress


def report(
    place: TapeArgument,
    output: Annotated[Path, typer.Option("-o", "--output", help="The HTML file.")],
    at: Annotated[
        list[int] | None,
        typer.Option(
            min=1,
            metavar="POSITION",
            help="Include this position; repeatable. The report opens at the first.",
        ),
    ] = None,
    store: StoreOption = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """Write the page of `replay watch` with its data into one file that needs no network.

    Its slider stops at merges and notable events: as many as fit into 200 kB.
    """
    import asyncio

    from replay.output_file import output_file
    from replay.page.document import render_page
    from replay.report.bundle import Bundle, make_bundle
    from replay.watch.feeds import find_source_now
    from replay.watch.index_file import IndexFile
    from replay.watch.indexed_run import open_indexed_run, shell_arguments

    source = find_source_now(place, store, store_endpoint)
    arguments = shell_arguments(place, store, store_endpoint)
    print_note(source.note)

    async def read() -> tuple[int, Bundle]:
        async with open_indexed_run(source, IndexFile(source, print_note)) as run:
            with progress("indexing") as report_progress:
                await run.catch_up(report_progress)
            with progress("moments") as report_progress:
                bundle = await make_bundle(run, arguments, at or (), report_progress)
            print_note(run.feed.notice)
            return run.history.position, bundle

    with output_file(output, "report") as temporary:
        events, bundle = asyncio.run(read())
        size = temporary.write_bytes(render_page(bundle.text).encode())
    print_note(bundle.note)
    if as_json:
        counts = {"events": events, "moments": bundle.moments, "bytes": size}
        print_json({"file": str(output), "run": source.run, **counts})
    else:
        contents = f"{events:,} events, {bundle.moments} moments, {size / 1000:.0f} kB"
        print(f"{output}: run {source.run}, {contents}")
