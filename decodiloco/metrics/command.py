"""The command `exporter`. It imports its code when it runs, so that `--help` is fast."""

from __future__ import annotations

from typing import Annotated

import typer

from decodiloco.commands.options import RunArgument, WaitForOpen
from decodiloco.config.times import OPEN_WAIT_SECONDS
from decodiloco.process.command_line import StoreEndpoint


def exporter(
    run: RunArgument,
    listen: Annotated[
        str, typer.Option(help="HOST:PORT to serve /metrics on; port 0 chooses one.")
    ] = "127.0.0.1:9464",
    store_endpoint: StoreEndpoint = None,
    nats_disks: Annotated[
        list[str] | None,
        typer.Option(
            "--nats-disk",
            metavar="WHERE",
            help="Watch a NATS server's disk: its data folder, or http://HOST:8222; repeatable.",
        ),
    ] = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
) -> None:
    """Serve a run's metrics to Prometheus until stopped."""

    from decodiloco.commands.run_connection import resolve_run
    from decodiloco.commands.wait_for_open import wait_for_open
    from decodiloco.metrics.exporter import serve_metrics
    from decodiloco.process.logs import configure_logging
    from decodiloco.process.signals import run_until_stopped
    from decodiloco.status.disks import check_nats_disk

    for where in nats_disks or ():
        check_nats_disk(where)
    address = resolve_run(run, store_endpoint)
    configure_logging(run=address.run, role="exporter")
    wait_for_open(address, "exporter", wait_seconds)
    run_until_stopped(serve_metrics(address, listen, nats_disks or ()))
