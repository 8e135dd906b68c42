"""The commands that steer and maintain a run. Imports are deferred to keep --help fast."""

from __future__ import annotations

import re
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from decodiloco.cli import from_replay
from decodiloco.cli.options import (
    ConfigArgument,
    ConfigOption,
    RunArgument,
    Settings,
    WaitForOpen,
    find_config,
    find_run_config,
)
from decodiloco.config.times import ARCHIVE_AGE_SECONDS, OPEN_WAIT_SECONDS
from decodiloco.process.command_line import DEFAULT_RUN, AsJson, StoreEndpoint, default_run
from streams.errors import ServerUnreachable, UsageError
from streams.json_text import to_json


def archive(
    run: RunArgument = DEFAULT_RUN,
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

    from decodiloco.connect.archiver import run_archive
    from decodiloco.connect.run_connection import resolve_run
    from decodiloco.connect.wait_for_open import wait_for_open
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
    run: ConfigArgument = None,
    config: ConfigOption = None,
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
    prints_progress: Annotated[bool, typer.Option("--print-progress", hidden=True)] = False,
) -> None:
    """Restore a run's tape from its archive to NATS servers that have lost it.

    Stop the run's processes first and restart them after.
    """
    from decodiloco.config import load_config

    if replace and give_up:
        raise UsageError("give either --replace or --give-up-lost-events, not both")
    path = find_run_config(run, config, settings)
    loaded = load_config(path, settings or ())
    from decodiloco.launch.embedded_server import embedded_server
    from decodiloco.launch.folder import check_own_store, was_locked_by_up
    from decodiloco.launch.relayed_progress import printed_progress
    from decodiloco.operate.restore import restore_run
    from decodiloco.process.progress import progress

    if path.name == DEFAULT_RUN:
        check_own_store(path.parent)
    try:
        with embedded_server(path.parent, loaded.here.nats, local) as nats:
            here = loaded.here.model_copy(update={"nats": nats})
            for line in restore_run(
                loaded.model_copy(update={"here": here}),
                path.parent,
                keys,
                "continue" if give_up else "replace" if replace else "refuse",
                printed_progress if prints_progress else progress,  # the first is for `up`
            ):
                typer.echo(line)
    except ServerUnreachable as error:
        if local or not was_locked_by_up(path.parent):
            raise
        raise ServerUnreachable(f"{error}. If `up` started that server, add --local") from None


def close(run: RunArgument = DEFAULT_RUN, store_endpoint: StoreEndpoint = None) -> None:
    """Close a run gracefully, after one last round for each fragment."""
    import asyncio

    from decodiloco.connect.close import close_run
    from decodiloco.connect.run_connection import resolve_run

    typer.echo(asyncio.run(close_run(resolve_run(run, store_endpoint))))


def retain(
    run: RunArgument = DEFAULT_RUN,
    *,
    budget_mb: Annotated[
        int | None, typer.Option(min=1, help="Storage budget in MB; keeps as many merges as fit.")
    ] = None,
    keep_merges: Annotated[
        int | None,
        typer.Option(min=0, help="Keep the data of at least this many merges; 0 keeps all."),
    ] = None,
    apply: Annotated[
        bool, typer.Option("--apply", help="Apply the limit; default: a dry run.")
    ] = False,
    pin: Annotated[
        list[int] | None,
        typer.Option(min=0, metavar="MERGE", help="Never delete this merge's state; repeatable."),
    ] = None,
    unpin: Annotated[
        list[int] | None, typer.Option(min=0, metavar="MERGE", help="Remove a pin; repeatable.")
    ] = None,
    shrink: Annotated[
        bool,
        typer.Option(
            "--shrink", help="Keep only the final, best and pinned states of a finished run."
        ),
    ] = False,
    as_json: AsJson = False,
    store_endpoint: StoreEndpoint = None,
) -> None:
    """Show which states a run keeps, pin one, or change how much is kept.

    Pins take effect at once. --budget-mb and --keep-merges show what would be deleted; --apply
    sets them. --shrink reads back what it keeps, and deletes the rest at once; afterwards no merge
    can be recomputed.
    """
    import asyncio

    from decodiloco.connect.run_connection import resolve_run
    from decodiloco.operate.retain import pin_finished_folder, retain_stopped
    from decodiloco.operate.retain import retain as retain_run

    is_unchanged = keep_merges is None and budget_mb is None
    if shrink and not is_unchanged:
        raise UsageError("--shrink decides what is kept; omit --budget-mb and --keep-merges")
    if apply and is_unchanged and not (pin or unpin or shrink):
        raise UsageError("--apply needs --keep-merges or --budget-mb")
    folder = Path(run).parent if run.endswith(".toml") else Path(run)
    pinned = pin_finished_folder(folder, pin or (), unpin or (), from_replay.Replay())
    if shrink:
        from decodiloco.operate.shrink import shrink_folder

        shrunk = shrink_folder(folder, from_replay.Replay())
        typer.echo(to_json(shrunk._asdict()) if as_json else str(shrunk))
        return
    if pinned:  # they are recorded, and must not be changed a second time
        pin = unpin = None
    request = keep_merges, apply, pin or (), unpin or (), budget_mb
    if stopped := from_replay.read_stopped_run(run, store_endpoint, partial(typer.echo, err=True)):
        plan = retain_stopped(stopped, *request)
    else:
        plan = asyncio.run(retain_run(resolve_run(run, store_endpoint), *request))
    plan = replace(plan, pinned=pinned or plan.pinned)
    lines = plan.summary() if is_unchanged else plan.lines()
    typer.echo(to_json(asdict(plan)) if as_json else "\n".join(lines))


def _key_option(role: str) -> Any:
    return typer.Option(f"--{role}", metavar="ID", help=f"Make a key for this {role}; repeatable.")


def keys(
    config: ConfigArgument = None,
    *,
    out: Annotated[Path, typer.Option("--out", help="The folder of keys.")],
    learners: Annotated[list[str] | None, _key_option("learner")] = None,
    syncers: Annotated[list[str] | None, _key_option("syncer")] = None,
    evaluators: Annotated[list[str] | None, _key_option("evaluator")] = None,
    viewers: Annotated[list[str] | None, _key_option("viewer")] = None,
    mergers: Annotated[list[str] | None, _key_option("merger")] = None,
    leaves: Annotated[
        list[str] | None,
        typer.Option(
            "--leaf", metavar="REGION", help="A region whose leaf server gets a key; repeatable."
        ),
    ] = None,
    apply: Annotated[
        bool,
        typer.Option("--apply", help="Create the learners' NATS consumers; the run must exist."),
    ] = False,
    s3_policies: Annotated[
        bool, typer.Option("--s3-policies", help="Print an S3 policy for each key, as JSON.")
    ] = False,
    settings: Settings = None,
) -> None:
    """Create the NATS keys of a run and the accounts file for its servers.

    The first call also creates keys for the operator, syncers s1 and s2, an evaluator and a viewer.
    A learner sends to one region: here.region, or REGION in ID@REGION. A region with a leaf key has
    its inbox and a mirror of the tape on its own NATS server.
    """
    import asyncio

    from decodiloco.config import load_config
    from decodiloco.operate import keys as command

    loaded = load_config(find_config(config), settings or ())
    wanted = [command.KeyRequest("learner", text) for text in learners or ()]
    wanted += [command.KeyRequest("syncer", text) for text in syncers or ()]
    wanted += [command.KeyRequest("evaluator", text) for text in evaluators or ()]
    wanted += [command.KeyRequest("viewer", text) for text in viewers or ()]
    wanted += [command.KeyRequest("merger", text) for text in mergers or ()]
    wanted += [command.KeyRequest("leaf", text) for text in leaves or ()]
    if s3_policies:
        if wanted or apply:
            raise UsageError("--s3-policies only prints; create and apply the keys first")
        typer.echo(to_json(command.store_policies(loaded, out), indent=1))
        return
    if wanted or not apply:
        for path in command.make_keys(loaded, out, wanted):
            typer.echo(f"{path}  (secret: give it only to its owner)")
        typer.echo(
            f"{out / command.ACCOUNTS_FILE}  (for the NATS servers: include it, then reload them)"
        )
    if apply:
        ids = asyncio.run(command.apply_keys(loaded, out))
        typer.echo(f"run {loaded.run.name} has consumers for {', '.join(ids) or 'no learner'}")


def set_(
    run: RunArgument = DEFAULT_RUN,
    assignments: Annotated[
        list[str] | None, typer.Argument(metavar="KEY=VALUE...", help="Such as training.lr=1e-3.")
    ] = None,
    reason: Annotated[str | None, typer.Option(help="A note for the run's tape.")] = None,
    by: Annotated[
        str | None, typer.Option(metavar="NAME", help="Author; default: your login.")
    ] = None,
    as_json: AsJson = False,
    store_endpoint: StoreEndpoint = None,
) -> None:
    """Change settings of a live run, from its next round on.

    Its end, both learning rates, momentum, inner_steps, quorum, codecs, gates and retention can
    change; `none` removes an end. Learners follow without a restart. For other settings, use fork.
    """
    import asyncio

    from decodiloco.connect.run_connection import resolve_run
    from decodiloco.operate.set_settings import change_settings

    if re.match(r"[\w.]+=", run):  # RUN was left out
        run, assignments = default_run(), [run, *(assignments or ())]
    if not assignments:
        raise UsageError("name at least one change as KEY=VALUE, such as training.lr=1e-3")
    address = resolve_run(run, store_endpoint)
    report = asyncio.run(change_settings(address, assignments, reason or "", by))
    typer.echo(to_json(asdict(report)) if as_json else "\n".join(report.lines()))
