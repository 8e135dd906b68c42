"""The command `status`. It imports its code when it runs, so that `--help` is fast."""

from __future__ import annotations

from math import isnan
from typing import Annotated

import typer

from decodiloco.commands.options import RunArgument
from decodiloco.process.command_line import AsJson, StoreEndpoint


def status(
    run: RunArgument,
    watch: Annotated[bool, typer.Option("--watch", help="Refresh every second.")] = False,
    as_json: AsJson = False,
    store_endpoint: StoreEndpoint = None,
    wait_seconds: Annotated[
        float | None,
        typer.Option(
            "--wait",
            metavar="SECONDS",
            min=0.1,
            max=600,
            help="How long to wait for the store before reporting only what NATS knows.",
        ),
    ] = None,
) -> None:
    """Show a live run's problems and what to do, then its learners, rounds, loss and disk use."""
    import asyncio
    import atexit
    import gc

    from decodiloco.commands.run_connection import resolve_run
    from decodiloco.config.times import STATUS_SLOW_STORE_SECONDS
    from decodiloco.process.signals import run_until_stopped
    from decodiloco.status.watch import print_status, watch_status

    if wait_seconds is not None and isnan(wait_seconds):
        raise typer.BadParameter("nan is not a number of seconds", param_hint="--wait")
    atexit.register(gc.freeze)  # the collections at exit would take 0.2 s
    address = resolve_run(run, store_endpoint)
    if watch:
        run_until_stopped(watch_status(address, as_json, wait_seconds or STATUS_SLOW_STORE_SECONDS))
    else:
        asyncio.run(print_status(address, as_json, wait_seconds))
