"""The command `exporter`. It imports its code when it runs, so that `--help` is fast."""

from __future__ import annotations

from typing import Annotated

import typer

from decodiloco.commands.options import RunArgument, StoreEndpoint


def exporter(
    run: RunArgument,
    listen: Annotated[
        str, typer.Option(help="HOST:PORT to serve /metrics on; port 0 chooses one.")
    ] = "127.0.0.1:9464",
    store_endpoint: StoreEndpoint = None,
) -> None:
    """Serve a run's metrics to Prometheus until stopped."""

    from decodiloco.commands.run_connection import resolve_run
    from decodiloco.metrics.exporter import serve_metrics
    from decodiloco.process.logs import configure_logging
    from decodiloco.process.signals import run_until_stopped

    address = resolve_run(run, store_endpoint)
    configure_logging(run=address.run, role="exporter")
    run_until_stopped(serve_metrics(address, listen))
