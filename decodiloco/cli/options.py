"""Options that several commands share. Imports only typer, so that `--help` is fast."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.process.command_line import DEFAULT_RUN, default_config, default_run, run_argument
from streams.errors import UsageError

if TYPE_CHECKING:
    from decodiloco.config import Config


ConfigArgument = Annotated[
    Path | None,
    typer.Argument(
        metavar="RUN", help="The run's TOML file, or a folder with a run.toml. Default: run.toml."
    ),
]
ConfigOption = Annotated[Path | None, typer.Option("--config", hidden=True)]  # released for RUN
RunFolder = Annotated[Path | None, typer.Option("--dir", help="The run folder; default runs/NAME.")]
Settings = Annotated[
    list[str] | None,
    typer.Option("--set", help="Override a setting, such as quorum=2 or here.threads=2."),
]
ProcessId = Annotated[str | None, typer.Option("--id", help="Id of this process; default here.id.")]
RunArgument = Annotated[str, run_argument("A run folder, a run.toml or nats://host:port/run.")]
WaitForOpen = Annotated[
    float,
    typer.Option(
        "--wait-for-open", min=0, metavar="SECONDS", help="Seconds to wait for the run's creation."
    ),
]


def given_command(context: typer.Context) -> tuple[str, ...]:
    """The user's command, checked; empty if there is none."""
    if command := tuple(context.meta.get("command", ())):
        from decodiloco.launch.command_checks import check_command

        check_command(command)
    return command


def find_config(run: Path | None, option: Path | None = None) -> Path:
    """The TOML file that RUN or --config names, or run.toml in the current folder."""
    if run is not None and option is not None:
        raise UsageError(f"the run is named twice, as {run} and by --config {option}; give one")
    path = run or option or default_config()
    return path / DEFAULT_RUN if os.path.isdir(path) else path  # noqa: PTH112 (never raises)


def find_run_config(run: Path | None, option: Path | None, settings: list[str] | None) -> Path:
    """As `find_config`, for a command about an existing run. `--set` may describe another one."""
    path = find_config(run, option) if run or option or settings else Path(DEFAULT_RUN)
    return find_config(Path(default_run())) if path == Path(DEFAULT_RUN) and not settings else path


def find_folder(
    run: Path | None,
    given: Path | None,
    option: Path | None = None,
    settings: list[str] | None = None,
) -> Path | None:
    """The folder of `up`: --dir, or the run folder that RUN is or whose run.toml it names."""
    from decodiloco.launch.folder import folder_of_config, is_run_folder, was_locked_by_up

    if given is not None:
        return given
    if run is not None and (is_run_folder(run) or was_locked_by_up(run)):
        return run
    is_renamed = any(
        each.partition("=")[0].strip() in ("name", "run.name") for each in settings or ()
    )
    return None if is_renamed else folder_of_config(find_config(run, option))


def prepare_process(
    path: Path, settings: list[str] | None, role: str, id_: str | None
) -> tuple[Config, str]:
    """Load the config, run the quick checks and set up logging. Returns config and process id."""
    from decodiloco.config import load_config
    from decodiloco.connect.backends import check_backends, check_key
    from decodiloco.errors import ConfigInvalid
    from decodiloco.process.logs import configure_logging
    from streams.subjects import check_name

    config = load_config(path, settings or ())
    process_id = id_ or config.here.id
    if process_id is None:
        raise ConfigInvalid("this process has no id: give --id, or set here.id in the config")
    check_name(process_id, "id")
    check_backends(config)
    check_key(config, role, process_id)
    configure_logging(run=config.run.name, role=role, id=process_id)
    return config, process_id
