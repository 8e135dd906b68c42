"""The commands that look at a run. Imports are deferred to keep --help fast."""

from __future__ import annotations

import shlex
from dataclasses import asdict
from enum import StrEnum
from math import isnan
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
from decodiloco.config.times import OPEN_WAIT_SECONDS
from decodiloco.process.command_line import DEFAULT_RUN, AsJson, StoreEndpoint
from streams.json_text import to_json


def status(
    run: RunArgument = DEFAULT_RUN,
    watch: Annotated[bool, typer.Option("--watch", help="Refresh every second.")] = False,
    as_json: AsJson = False,
    store_endpoint: StoreEndpoint = None,
    wait_seconds: Annotated[
        float | None,
        typer.Option(
            "--wait",
            metavar="SECONDS",
            min=0.1,
            max=600,
            help="Seconds to wait for the store before reporting only what NATS knows.",
        ),
    ] = None,
) -> None:
    """Show a live run's problems and what to do, then its learners, rounds, loss and disk use."""
    import asyncio

    from decodiloco.config.times import STATUS_SLOW_STORE_SECONDS
    from decodiloco.connect.run_connection import resolve_run
    from decodiloco.monitor.status.watch import (
        format_report,
        print_status,
        problem_lines,
        watch_status,
    )
    from decodiloco.process.signals import run_until_stopped

    if wait_seconds is not None and isnan(wait_seconds):
        raise typer.BadParameter("nan is not a number of seconds", param_hint="--wait")
    address = resolve_run(run, store_endpoint)
    is_recorded = address.recorded_folder and address.is_stopped()
    if is_recorded and (report := from_replay.finished_status(run, store_endpoint)):
        lines = [*problem_lines(report["problems"]), *format_report(report)]
        typer.echo(to_json(report) if as_json else "\n".join(lines))
        return
    if watch:
        run_until_stopped(watch_status(address, as_json, wait_seconds or STATUS_SLOW_STORE_SECONDS))
    else:
        asyncio.run(print_status(address, as_json, wait_seconds))


def exporter(
    run: RunArgument = DEFAULT_RUN,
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

    from decodiloco.connect.run_connection import check_reader, resolve_run
    from decodiloco.connect.wait_for_open import wait_for_open
    from decodiloco.monitor.metrics.exporter import serve_metrics
    from decodiloco.monitor.status.probes import check_nats_disk
    from decodiloco.process.logs import configure_logging
    from decodiloco.process.signals import run_until_stopped

    for where in nats_disks or ():
        check_nats_disk(where)
    address = resolve_run(run, store_endpoint)
    check_reader(address, needs_all=True)
    configure_logging(run=address.run, role="exporter")
    wait_for_open(address, "exporter", wait_seconds)
    run_until_stopped(serve_metrics(address, listen, nats_disks or ()))


class TrackerName(StrEnum):
    """The choices of `--to`; each is the name of a package."""

    TENSORBOARD = "tensorboard"
    WANDB = "wandb"
    MLFLOW = "mlflow"
    TRACKIO = "trackio"


def track(
    run: RunArgument = DEFAULT_RUN,
    *,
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

    The x axis counts merges. After a kill, the same command continues. A run whose server is
    down is read from its archive. Servers and logins come from the tracker's own settings.
    """
    from decodiloco.connect.run_connection import resolve_run
    from decodiloco.monitor.track.follower import TrackFollower, TrackOptions
    from decodiloco.process.logs import configure_logging
    from decodiloco.process.signals import run_until_stopped

    address = resolve_run(run, store_endpoint)
    configure_logging(run=address.run, role="track")
    follower = TrackFollower(address, TrackOptions(to.value, folder, project, once, wait_seconds))
    run_until_stopped(follower.run())
    result = follower.result
    text = (
        f"run {result.run} up to merge {result.step}: sent {result.points:,} merges and evaluations"
    )
    typer.echo(to_json(asdict(result)) if as_json else f"{text} to {result.where or to}")
    if to == TrackerName.TENSORBOARD and result.where and not as_json:
        typer.echo(f"view them with: tensorboard --logdir {shlex.quote(str(folder / to))}")


_UNNAMED_RUN = {"run": {"name": "new"}, "here": {"store": "memory://new"}}


class WeightsDtype(StrEnum):
    """The dtypes that a run can train."""

    float32 = "float32"
    bfloat16 = "bfloat16"
    float16 = "float16"


def _count(text: str) -> Any:
    return typer.Option(min=1, max=100_000, help=text)


def doctor(
    run: ConfigArgument = None,
    *,
    config: ConfigOption = None,
    settings: Settings = None,
    step_seconds: Annotated[
        float | None,
        typer.Option(
            min=1e-6, max=1e6, help="Seconds per training step, if the run has not recorded it."
        ),
    ] = None,
    steps: Annotated[
        int | None,
        typer.Option(
            min=1, max=10**12, help="Steps that a learner will take; default from run.end."
        ),
    ] = None,
    offline: Annotated[
        bool, typer.Option("--offline", help="Only size a new run; needs no server or store.")
    ] = False,
    model: Annotated[
        str | None,
        typer.Option(help="Size this model offline: a name, a folder, or parameters, such as 7e9."),
    ] = None,
    dtype: Annotated[
        WeightsDtype, typer.Option(help="Dtype of the weights.")
    ] = WeightsDtype.float32,
    learners: Annotated[int | None, _count("Learners to plan for; default: the run's.")] = None,
    ranks: Annotated[int, _count("GPUs per learner.")] = 1,
    cores: Annotated[int | None, _count("CPU cores per host; default: as here.")] = None,
    device: Annotated[
        bool,
        typer.Option("--device", help="Check this machine's GPUs instead, for --model if given."),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Check the installation, time-outs, NATS server, store and permissions from this machine.

    Measures the bandwidth to the store, and forecasts how much of this machine's training would be
    merged. Also estimates the bandwidth, cores, mergers, memory and storage that the run needs.
    """
    from decodiloco.config.loading import load_config, read_tables
    from decodiloco.launch.config import local_config
    from decodiloco.operate.run_outline import match_count

    if device:
        if run or config or settings or step_seconds or steps or offline or cores:
            raise typer.BadParameter(
                "it takes no run; use --model and --dtype", param_hint="--device"
            )
        from decodiloco.operate.device_check import check_devices
        from decodiloco.operate.doctor import print_report

        raise typer.Exit(print_report(check_devices(model, dtype.value, learners, ranks), as_json))
    if step_seconds is not None and isnan(step_seconds):
        raise typer.BadParameter("nan is not a number of seconds", param_hint="--step-seconds")
    if offline := offline or model is not None:
        path = None if model is not None and not (run or config) else find_config(run, config)
        tables = read_tables(path) if path else _UNNAMED_RUN
        if model and not match_count(model):  # settings such as `lora` are checked against it
            settings = [f"run.model.from={to_json(model)}", *(settings or ())]
        loaded, _ = local_config(tables, str(path or "--set"), settings or (), None)
    else:
        loaded = load_config(find_run_config(run, config, settings), settings or ())
    from decodiloco.operate.doctor import DoctorOptions, print_report, run_checks

    options = DoctorOptions(
        step_seconds, steps, offline, model, dtype.value, learners, ranks, cores
    )
    raise typer.Exit(print_report(run_checks(loaded, options), as_json))


def run_replay(context: typer.Context) -> None:
    """Runs the command of `replay` that has this name."""
    assert context.info_name is not None
    from_replay.run_command([context.info_name, *context.args])
