"""`decodiloco set`. Imports are deferred to keep --help fast."""

from __future__ import annotations

import re
from typing import Annotated

import typer

from decodiloco.cli.options import RunArgument
from decodiloco.process.command_line import DEFAULT_RUN, AsJson, StoreEndpoint, default_run
from streams.errors import AskedWrongly
from streams.json_text import to_json


def set_(
    run: RunArgument = DEFAULT_RUN,
    assignments: Annotated[
        list[str] | None, typer.Argument(metavar="KEY=VALUE...", help="Such as training.lr=1e-3.")
    ] = None,
    reason: Annotated[str | None, typer.Option(help="Why; it is recorded too.")] = None,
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

    if re.match(r"[\w.]+=", run):  # RUN was left out
        run, assignments = default_run(), [run, *(assignments or ())]
    if not assignments:
        raise AskedWrongly("name at least one change as KEY=VALUE, such as training.lr=1e-3")
    address = resolve_run(run, store_endpoint)
    report = asyncio.run(change_settings(address, assignments, reason or "", by))
    typer.echo(to_json(report.as_plain()) if as_json else "\n".join(report.lines()))
