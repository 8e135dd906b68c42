"""`replay watch`: the dashboard, served or as one file. Imports are deferred for a fast --help."""

from __future__ import annotations

import gc
import socket
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.process.command_line import DEFAULT_RUN, AsJson, StoreEndpoint
from decodiloco.process.progress import progress
from replay.cli.options import (
    StoreOption,
    TapeArgument,
    print_json,
    print_note,
    refuse_options,
)
from streams.errors import UsageError

if TYPE_CHECKING:
    from replay.page.server import Listener
    from replay.tape.source import TapeSource

LOOPBACK = "127.0.0.1"
OTHERS_MAX = 5  # each run has a colour of its own

Positions = Annotated[
    list[int] | None,
    typer.Option(
        min=1,
        metavar="POSITION",
        help="Open the dashboard at this position. With -o: repeatable; the file includes each.",
    ),
]
OtherRuns = Annotated[
    list[str] | None,
    typer.Argument(metavar="[OTHER]...", help=f"Up to {OTHERS_MAX} runs to compare its loss with."),
]


def watch(
    place: TapeArgument = DEFAULT_RUN,
    others: OtherRuns = None,
    at: Positions = None,
    output: Annotated[
        Path | None,
        typer.Option("-o", "--output", help="Write the dashboard to one HTML file instead."),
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
    socket_on_stdin: Annotated[bool, typer.Option("--socket-on-stdin", hidden=True)] = False,
) -> None:
    """Serve a dashboard that shows a run, live and at any earlier position, until stopped.

    It only reads the run. A long tape gets an index, TAPE.index, which may be deleted at any time.

    The file of -o needs no network. Its slider stops at merges and notable events: as many as fit
    into 200 kB.
    """
    if output is not None:
        server = {"--port": port, "--host": host != LOOPBACK, "--token": token}
        refuse_options("not with -o, which starts no server", server)
        report(
            place,
            others,
            output=output,
            at=at,
            store=store,
            store_endpoint=store_endpoint,
            as_json=as_json,
        )
        return
    from replay.page.indexed_run import shell_arguments
    from replay.page.server import Listener, listen

    runs = _finders(place, others, store, store_endpoint)
    arguments = shell_arguments(place, store, store_endpoint)
    if socket_on_stdin:  # `up` has listened there, and starts this for the first browser
        listener = Listener(socket.socket(fileno=0), LOOPBACK, None)
    else:
        listener = listen(host, port, token)
    with listener.socket:
        _serve(runs, arguments, listener, at[-1] if at else None, as_json)


def report(
    place: TapeArgument = DEFAULT_RUN,
    others: OtherRuns = None,
    *,
    output: Annotated[Path, typer.Option("-o", "--output", help="The HTML file.")],
    at: Positions = None,
    store: StoreOption = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """The same as `replay watch -o`. The report opens at the first --at."""
    import asyncio

    from replay.page.bundle import Bundle, make_bundle, render_page
    from replay.page.comparison import compare_runs
    from replay.page.indexed_run import IndexFile, open_indexed_run, read_history, shell_arguments
    from replay.page.moments import Plain
    from replay.tape.output_file import output_file

    runs = _finders(place, others, store, store_endpoint)
    # Each run is a pair of its path, as it is shown, and its tape.
    (shown, source), *others_found = ((place, find()) for place, find in runs)
    arguments = shell_arguments(place, store, store_endpoint)
    print_note(source.note)

    async def read() -> tuple[int, Bundle, list[Plain]]:
        histories = [(name, await read_history(other, print_note)) for name, other in others_found]
        async with open_indexed_run(source, IndexFile(source, print_note)) as run:
            with progress("indexing") as report_progress:
                await run.catch_up(report_progress)
            comparison = compare_runs([(shown, run.history), *histories])
            with progress("moments") as report_progress:
                bundle = await make_bundle(run, arguments, comparison, at or (), report_progress)
            print_note(run.feed.notice)
            return run.history.position, bundle, comparison["results"]

    with output_file(output, "report") as temporary:
        events, bundle, results = asyncio.run(read())
        size = temporary.write_bytes(render_page(bundle.text).encode())
    print_note(bundle.note)
    if as_json:
        counts = {"events": events, "moments": bundle.moments, "bytes": size}
        print_json({"file": str(output), "run": source.run, **counts, "comparisons": results})
    else:
        contents = f"{events:,} events, {bundle.moments} moments, {size / 1000:.0f} kB"
        print(f"{output}: run {source.run}, {contents}")
        for result in results:
            print(result["text"], *result["notes"], sep="\n  ")


def _finders(
    place: str, others: list[str] | None, store: str | None, endpoint: str | None
) -> list[tuple[str, Callable[[], TapeSource]]]:
    """For each run to show: its path without credentials, and a function that finds its tape.

    `store` applies only to the first run.
    """
    from replay.page.indexed_run import shown_place
    from replay.tape.source import find_source

    if others and len(others) > OTHERS_MAX:
        raise UsageError(f"a run is compared with at most {OTHERS_MAX} others, got {len(others)}")
    runs = [(place, store), *((other, None) for other in others or ())]
    return [(shown_place(run), partial(find_source, run, url, endpoint)) for run, url in runs]


def _serve(
    runs: list[tuple[str, Callable[[], TapeSource]]],
    arguments: str,
    listener: Listener,
    position: int | None,
    as_json: bool,
) -> None:
    """Serves the dashboard of the first run, compared with the others, until a signal arrives."""
    import asyncio

    from decodiloco.process.signals import first_error, run_until_stopped
    from replay.page.indexed_run import read_history
    from replay.page.server import serving
    from replay.page.watcher import RunWatcher

    source, *other_sources = (find() for _, find in runs)
    url = listener.url + (f"#at={position}" if position else "")

    async def serve() -> None:
        compared = [(place, RunWatcher(find, arguments, print_note)) for place, find in runs]
        watcher, *others = (run_watcher for _, run_watcher in compared)
        watcher.compared = compared
        for other, other_source in zip(others, other_sources, strict=True):
            other.history = await read_history(other_source, print_note)
        async with serving(watcher, listener):
            if as_json:
                print_json({"url": url, "run": source.run})
            else:
                print(f"run {source.run}: {url}  (Ctrl-C stops the dashboard)", flush=True)
            try:
                async with asyncio.TaskGroup() as group:
                    for other in others:
                        if other.history and not other.history.view.state.closed:
                            group.create_task(other.follow(None))
                    await watcher.follow(source, position)
            except ExceptionGroup as errors:  # `serving` passes the failure on to open pages
                raise first_error(errors) from None

    gc.freeze()  # a full collection of the imported modules would stall a move of the slider
    run_until_stopped(serve())
