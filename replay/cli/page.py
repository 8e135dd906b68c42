"""`replay watch`: the page, served or as one file. Imports are deferred to keep --help fast."""

from __future__ import annotations

import gc
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from decodiloco.process.command_line import DEFAULT_RUN, AsJson, StoreEndpoint
from replay.cli.options import (
    StoreOption,
    TapeArgument,
    print_json,
    print_note,
    refuse_options,
)
from replay.progress import progress

LOOPBACK = "127.0.0.1"


def watch(
    place: TapeArgument = DEFAULT_RUN,
    at: Annotated[
        list[int] | None,
        typer.Option(
            min=1,
            metavar="POSITION",
            help="Open the page at this position. With -o: repeatable; the file includes each.",
        ),
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option("-o", "--output", help="Serve nothing: write the page as one HTML file."),
    ] = None,
    port: Annotated[
        int | None,
        typer.Option(min=0, max=65535, help="0: any. Default: 8642, or any if that is in use."),
    ] = None,
    host: Annotated[
        str, typer.Option(help="Address to listen on. Any but loopback implies --token.")
    ] = LOOPBACK,
    token: Annotated[
        bool, typer.Option("--token", help="Require a random token, printed in the address.")
    ] = False,
    store: StoreOption = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """Serve a page that shows a run, live and at any earlier position, until stopped.

    It only reads the run. A long tape gets an index, TAPE.index, which may be deleted at any time.

    The file of -o needs no network. Its slider stops at merges and notable events: as many as fit
    into 200 kB.
    """
    if output is not None:
        server = {"--port": port, "--host": host != LOOPBACK, "--token": token}
        refuse_options("not with -o, which starts no server", server)
        report(
            place, output=output, at=at, store=store, store_endpoint=store_endpoint, as_json=as_json
        )
        return
    from decodiloco.process.signals import run_until_stopped
    from replay.page.indexed_run import shell_arguments
    from replay.page.server import listen, serving
    from replay.page.watcher import RunWatcher
    from replay.tape.source import find_source

    find = partial(find_source, place, store, store_endpoint)
    source, listener = find(), listen(host, port, token)
    position = at[-1] if at else None
    url = listener.url + (f"#at={position}" if position else "")

    async def serve() -> None:
        watcher = RunWatcher(find, shell_arguments(place, store, store_endpoint), print_note)
        async with serving(watcher, listener):
            if as_json:
                print_json({"url": url, "run": source.run})
            else:
                print(f"run {source.run}: {url}  (Ctrl-C stops the page)", flush=True)
            await watcher.follow(source, position)

    gc.freeze()  # a full collection of the imported modules would stall a move of the slider
    with listener.socket:
        run_until_stopped(serve())


def report(
    place: TapeArgument = DEFAULT_RUN,
    *,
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
    """The same as `replay watch -o`."""
    import asyncio

    from replay.page.bundle import Bundle, make_bundle
    from replay.page.document import render_page
    from replay.page.index_file import IndexFile
    from replay.page.indexed_run import open_indexed_run, shell_arguments
    from replay.tape.output_file import output_file
    from replay.tape.source import find_source

    source = find_source(place, store, store_endpoint)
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
