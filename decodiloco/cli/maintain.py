"""The `archive` and `restore` commands. Imports are deferred to keep --help fast."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from decodiloco.cli.options import ConfigFile, RunArgument, Settings, WaitForOpen
from decodiloco.config.times import ARCHIVE_AGE_SECONDS, OPEN_WAIT_SECONDS
from decodiloco.process.command_line import StoreEndpoint
from streams.errors import AskedWrongly


def archive(
    run: RunArgument,
    seconds: Annotated[
        float, typer.Option(min=0.0, help="Maximum delay before an event is archived.")
    ] = ARCHIVE_AGE_SECONDS,
    once: Annotated[
        bool, typer.Option("--once", help="Archive up to the tape's current end and exit.")
    ] = False,
    store_endpoint: StoreEndpoint = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
) -> None:
    """Copy the tape to the object store, so that the run survives losing its NATS servers."""
    import asyncio

    from decodiloco.connect.run_connection import resolve_run
    from decodiloco.connect.wait_for_open import wait_for_open
    from decodiloco.operate.archiver import run_archive
    from decodiloco.process.logs import configure_logging

    address = resolve_run(run, store_endpoint)
    configure_logging(run=address.run, role="archive")
    if not once:
        wait_for_open(address, "archive", wait_seconds)
    result = asyncio.run(run_archive(address, seconds, once))
    typer.echo(
        f"run {address.run} is archived up to position {result.position}: "
        f"{result.event_count} events in {result.segment_count} segments added"
    )


def restore(
    config: ConfigFile,
    keys: Annotated[
        Path | None, typer.Option(help="The run's key folder; recreates learners' consumers.")
    ] = None,
    local: Annotated[
        bool, typer.Option("--local", help="Use the embedded server of a demo or up run folder.")
    ] = False,
    replace: Annotated[
        bool,
        typer.Option(
            "--replace",
            help="Delete an old or damaged tape first, unless it has unarchived events.",
        ),
    ] = False,
    give_up: Annotated[
        bool,
        typer.Option(
            "--give-up-lost-events",
            help="Restore nothing: continue from the server's old copy of the tape, and record "
            "on it that all later training is lost.",
        ),
    ] = False,
    settings: Settings = None,
) -> None:
    """Restore a run's tape from its archive to NATS servers that have lost it.

    Stop the run's processes first and restart them after.
    """
    from decodiloco.config import load_config

    if replace and give_up:
        raise AskedWrongly("give either --replace or --give-up-lost-events, not both")
    loaded = load_config(config, settings or ())
    from decodiloco.local.run_folder import embedded_server
    from decodiloco.operate.restore import restore_run

    with embedded_server(config.parent, loaded.here.nats, local):
        for line in restore_run(
            loaded,
            config.parent,
            keys,
            "continue" if give_up else "replace" if replace else "refuse",
        ):
            typer.echo(line)
