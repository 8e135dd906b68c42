"""The commands that bring another machine into a run. Imports are deferred to keep --help fast."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from decodiloco.cli import roles
from decodiloco.cli.options import (
    ConfigArgument,
    RunFolder,
    Settings,
    WaitForOpen,
    find_config,
    find_folder,
)
from decodiloco.config.times import HOST_WAIT_SECONDS
from decodiloco.process.command_line import DEFAULT_RUN, default_run
from streams.errors import UsageError
from streams.sanitize import sanitize_lines

GuestName = Annotated[
    str, typer.Argument(metavar="NAME", help="The other machine's id in the run.")
]


def invite(
    name: GuestName,
    run: ConfigArgument = None,
    folder: RunFolder = None,
    viewer: Annotated[
        bool, typer.Option("--viewer", help="Read-only access: watch and verify, but not train.")
    ] = False,
    output: Annotated[
        Path | None, typer.Option("-o", "--output", help="Default: NAME.invite.")
    ] = None,
    store_profile: Annotated[
        str | None,
        typer.Option(help="With your own bucket: the AWS profile whose keys to include."),
    ] = None,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST[:PORT]", help="Before the run starts: the --listen of its `up`."
        ),
    ] = None,
) -> None:
    """Write an invitation to a run of `up --listen`: one secret file, valid at once.

    For a name that is already invited, it has the same keys and the run's current address.
    """
    from decodiloco.config.loading import read_tables
    from decodiloco.gateway.address import ListenAddress
    from decodiloco.launch import invitations
    from decodiloco.launch.config import hosted_config, local_config

    planned = None
    if listen is None:
        folder = _run_folder(run, folder)
    elif run is None and not Path(DEFAULT_RUN).exists():
        raise UsageError('--listen needs a run.toml here, with at least: run.name = "first"')
    else:
        file = find_config(run)
        planned, folder = local_config(read_tables(file), str(file), (), find_folder(run, folder))
        planned = hosted_config(planned, folder)
        invitations.prepare_host(folder, planned, ListenAddress.parse(listen))
    path = output or Path(f"{name}.invite")
    for line in invitations.invite(folder, name, viewer, path, store_profile, planned):
        typer.echo(sanitize_lines(line))


def revoke(name: GuestName, run: ConfigArgument = None, folder: RunFolder = None) -> None:
    """Withdraw an invitation. Its machine is disconnected at once, and cannot come back."""
    from decodiloco.launch import invitations

    for line in invitations.revoke(_run_folder(run, folder), name):
        typer.echo(sanitize_lines(line))


def join(
    context: typer.Context,
    path: Annotated[Path, typer.Argument(metavar="INVITATION", help="Written by `invite`.")],
    settings: Settings = None,
    wait_seconds: WaitForOpen = HOST_WAIT_SECONDS,
) -> None:
    """Train in another machine's run. Config, model and data come from the run.

    With `-- COMMAND`, your script trains instead, on its own data, and is restarted if it dies.
    An invitation never carries code or a command.

    It waits for the host, and follows it through restarts and forks. It opens no port, and obeys
    HTTPS_PROXY. Under `torchrun -m decodiloco join`, all ranks together are one learner.
    """
    from streams.access.invitation import MARK, read_invitation
    from streams.access.key_file import OTHER_USERS_MODE

    if MARK.decode() in str(path):
        raise UsageError("pass the invitation as a file, since other users can see arguments")
    invitation = read_invitation(path)
    if invitation is None:
        raise UsageError(f"{path} is not a readable invitation; `decodiloco invite` writes one")
    if invitation.role != "learner":
        raise UsageError(f"{path} invites a viewer, who cannot train: `decodiloco watch {path}`")
    if path.stat().st_mode & OTHER_USERS_MODE:
        typer.echo(sanitize_lines(f"other users can read {path}: chmod 600 {path}"), err=True)
    typer.echo(f"joining as {invitation.identity} at {invitation.address} ...", err=True)
    roles.learner(context, path, settings=settings, wait_seconds=wait_seconds)


def _run_folder(run: Path | None, given: Path | None) -> Path:
    """The folder that `up` uses for the same arguments."""
    from decodiloco.config.loading import read_tables
    from decodiloco.launch.config import local_config

    if run is None and given is None and not Path(DEFAULT_RUN).exists():
        return Path(default_run())
    if folder := find_folder(run, given):
        return folder
    path = find_config(run)
    return find_folder(path.parent, None) or local_config(read_tables(path), str(path), (), None)[1]
