"""`decodiloco set`. Imports are deferred to keep --help fast."""

from __future__ import annotations

from typing import Annotated

import typer

from decodiloco.process.command_line import AsJson, StoreEndpoint
from streams.json_text import to_json

_Run = Annotated[
    str, typer.Argument(metavar="RUN", help="A run folder, a run.toml or nats://host:port/run.")
]


def set_(
    run: _Run,
    assignments: Annotated[
        list[str], typer.Argument(metavar="KEY=VALUE...", help="Such as training.lr=1e-3.")
    ],
    reason: Annotated[str, typer.Option(help="Why; it is recorded with the change.")] = "",
    by: Annotated[
        str | None, typer.Option(metavar="NAME", help="Who; default your login name.")
    ] = None,
    as_json: AsJson = False,
    store_endpoint: StoreEndpoint = None,
) -> None:
    """Change settings of a live run, from its next round on.

    Its end, inner and outer rates, momentum, inner_steps, quorum, codecs, gates and retention can
    change; `none` removes an end. Learners follow without a restart. For other settings, use fork.
    """
    import asyncio

    from decodiloco.connect.run_connection import resolve_run
    from decodiloco.operate.set_settings import change_settings

    address = resolve_run(run, store_endpoint)
    report = asyncio.run(change_settings(address, assignments, reason, by))
    typer.echo(to_json(report.as_plain()) if as_json else "\n".join(report.lines()))
