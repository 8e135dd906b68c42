"""The command `status`. It imports its code when it runs, so that `--help` is fast."""

from __future__ import annotations

from typing import Annotated

import typer

from decodiloco.commands.options import (
    AsJson,
    RunArgument,
    StoreEndpoint,
)


def status(
    run: RunArgument,
    watch: Annotated[bool, typer.Option("--watch", help="Refresh every second.")] = False,
    as_json: AsJson = False,
    store_endpoint: StoreEndpoint = None,
) -> None:
    """Show the learners, fragments, open rounds, tokens, loss and goodput of a live run."""
    import asyncio
    import json

    from decodiloco.commands.run_connection import resolve_run
    from decodiloco.process.signals import run_until_stopped
    from decodiloco.status.report import format_report
    from decodiloco.status.watch import read_status, watch_status

    address = resolve_run(run, store_endpoint)
    if watch:
        run_until_stopped(watch_status(address, as_json))
        return
    report = asyncio.run(read_status(address))
    typer.echo(json.dumps(report) if as_json else "\n".join(format_report(report)))
