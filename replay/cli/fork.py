"""`decodiloco fork`, which is here because it reads any tape. Imports are deferred."""

from __future__ import annotations

from contextlib import closing
from dataclasses import asdict
from itertools import chain
from pathlib import Path
from typing import Annotated, Any

import typer

from decodiloco.process.command_line import DEFAULT_RUN, AsJson, StoreEndpoint
from replay.cli.options import TapeArgument
from streams.errors import AskedWrongly
from streams.json_text import to_json


def fork(
    run: TapeArgument = DEFAULT_RUN,
    *,
    name: Annotated[str, typer.Option(help="Name of the new run.")],
    at_merge: Annotated[
        int | None,
        typer.Option(min=0, max=10**15, help="The merge to continue from; default the newest."),
    ] = None,
    skip_data_until: Annotated[
        str | None,
        typer.Option(
            metavar="MERGE", help="Skip the data that learners read until this merge, or `end`."
        ),
    ] = None,
    settings: Annotated[
        list[str] | None, typer.Option("--set", help="Change a setting, such as end.merges=400.")
    ] = None,
    folder: Annotated[
        Path | None, typer.Option("--dir", help="Its folder; default NAME beside the parent's.")
    ] = None,
    store: Annotated[
        str | None, typer.Option(help="The parent's store, if it is not where RUN says.")
    ] = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """Begin a new run from a kept state of a live or finished one: to extend it or roll it back.

    It takes over parameters, outer momentum, the run's clock, and each learner's place in the data
    and optimizer state. The parent does not change.
    """
    from decodiloco.config import load_config
    from decodiloco.operate.fork import ForkRequest, ParentRun, fork_run
    from decodiloco.protocol.fork_point import NEWEST
    from decodiloco.store.run.stored_opening import read_opening
    from replay.progress import progress
    from replay.tape.source import find_source
    from streams.events import RunOpened
    from streams.subjects import check_name

    until = str(NEWEST) if skip_data_until == "end" else skip_data_until
    if until is not None and not (until.isdecimal() and len(until) <= len(str(NEWEST))):
        raise AskedWrongly(f"--skip-data-until takes a merge number or `end`, got {until[:40]!r}")
    step = NEWEST if at_merge is None else at_merge
    data_step = None if until is None else int(until)
    request = ForkRequest(check_name(name, "--name"), step, data_step, settings or (), folder)
    source = find_source(run, store, store_endpoint)
    envelopes = source.envelopes()
    first = next(envelopes, None)
    if first is None or not isinstance(first.event, RunOpened):
        raise AskedWrongly(f"{source.description} has no run that was opened")
    old = source.stores.beside and source.stores.beside.parent
    place = source.description if "://" in run else str(Path(run).resolve())
    config = Path(run) if run.endswith(".toml") else old and old / "run.toml"
    here: dict[str, Any] = {"nats": source.url} if source.url else {}
    if config and config.is_file():
        here = load_config(config).here.model_dump(exclude_unset=True, exclude_none=True)
    with closing(source.open_store(first.event)) as blobs, progress("forking") as report_progress:
        if blobs.url != here.setdefault("store", blobs.url) and (store or old):
            here["store"] = store or blobs.url
        here |= {"store_endpoint": store_endpoint} if store_endpoint else {}
        opening = read_opening(blobs, first.event)
        parent = ParentRun(opening, chain([first], envelopes), blobs, place, here, old)
        report = fork_run(parent, request, report_progress)
    typer.echo(to_json(asdict(report)) if as_json else "\n".join(report.lines()))
