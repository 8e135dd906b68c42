"""The command `track`. It imports its code when it runs, so that `--help` is fast."""

from __future__ import annotations

import shlex
from dataclasses import asdict
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from decodiloco.commands.options import RunArgument, WaitForOpen
from decodiloco.config.times import OPEN_WAIT_SECONDS
from decodiloco.process.command_line import AsJson, StoreEndpoint
from streams.json_text import to_json


class TrackerName(StrEnum):
    """The choices of `--to`; each is the name of a package."""

    TENSORBOARD = "tensorboard"
    WANDB = "wandb"
    MLFLOW = "mlflow"
    TRACKIO = "trackio"


def track(
    run: RunArgument,
    to: Annotated[TrackerName, typer.Option(help="The tracker; its package must be installed.")],
    folder: Annotated[
        Path, typer.Option("--dir", help="For cursors, and the files of TensorBoard and W&B.")
    ] = Path("runs/_tracked"),
    project: Annotated[
        str, typer.Option(help="The project in W&B or Trackio, or the experiment in MLflow.")
    ] = "decodiloco",
    once: Annotated[bool, typer.Option("--once", help="Send what is there, then exit.")] = False,
    store_endpoint: StoreEndpoint = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
    as_json: AsJson = False,
) -> None:
    """Send a run's losses, tokens and round times to a tracker, until the run is closed.

    The x axis is the syncer's step. After a kill, the same command continues. A run whose server is
    down is read from its archive. Servers and logins come from the tracker's own settings.
    """
    from decodiloco.commands.run_connection import resolve_run
    from decodiloco.process.logs import configure_logging
    from decodiloco.process.signals import run_until_stopped
    from decodiloco.track.follower import TrackFollower, TrackOptions

    address = resolve_run(run, store_endpoint)
    configure_logging(run=address.run, role="track")
    follower = TrackFollower(address, TrackOptions(to.value, folder, project, once, wait_seconds))
    run_until_stopped(follower.run())
    result = follower.result
    text = (
        f"run {result.run} up to step {result.step}: sent {result.points:,} merges and evaluations"
    )
    typer.echo(to_json(asdict(result)) if as_json else f"{text} to {result.where or to}")
    if to == TrackerName.TENSORBOARD and result.where and not as_json:
        typer.echo(f"view them with: tensorboard --logdir {shlex.quote(str(folder / to))}")
