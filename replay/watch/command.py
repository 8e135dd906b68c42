"""The `replay watch` command. Heavy modules are imported late to keep `--help` fast."""

from __future__ import annotations

import gc
from functools import partial
from typing import Annotated

import typer

from decodiloco.process.command_line import AsJson, StoreEndpoint
from replay.options import StoreOption, TapeArgument, print_json, print_note


def watch(
    place: TapeArgument,
    at: Annotated[
        int | None, typer.Option(min=1, metavar="POSITION", help="Open the page at this position.")
    ] = None,
    port: Annotated[
        int | None,
        typer.Option(min=0, max=65535, help="0: any. Default: 8642, or any if that is in use."),
    ] = None,
    host: Annotated[
        str, typer.Option(help="Address to listen on. Any but loopback implies --token.")
    ] = "127.0.0.1",
    token: Annotated[
        bool, typer.Option("--token", help="Require a random token, printed in the address.")
    ] = False,
    store: StoreOption = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """Serve a page that shows a run, live and at any earlier position, until stopped.

    It only reads the run. A long tape gets an index, TAPE.index, which may be deleted at any time.
    """
    from decodiloco.process.signals import run_until_stopped
    from replay.watch.feeds import find_source_now
    from replay.watch.indexed_run import shell_arguments
    from replay.watch.listener import listen
    from replay.watch.server import serving
    from replay.watch.watcher import RunWatcher

    find = partial(find_source_now, place, store, store_endpoint)
    source, listener = find(), listen(host, port, token)
    url = listener.url + (f"#at={at}" if at else "")

    async def serve() -> None:
        watcher = RunWatcher(find, shell_arguments(place, store, store_endpoint), print_note)
        async with serving(watcher, listener):
            if as_json:
                print_json({"url": url, "run": source.run})
            else:
                print(f"run {source.run}: {url}  (Ctrl-C stops the page)", flush=True)
            await watcher.follow(source, at)

    gc.freeze()  # a full collection of the imported modules would stall a move of the slider
    with listener.socket:
        run_until_stopped(serve())
