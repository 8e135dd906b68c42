"""Options that several commands share. Imports only typer, so that `--help` is fast."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from streams.errors import AskedWrongly

if TYPE_CHECKING:
    from decodiloco.config import Config


def find_config(given: Path | None) -> Path:
    """The file that --config names, or run.toml in the current folder."""
    if given is None and not Path("run.toml").exists():
        raise AskedWrongly("no run.toml here; write one with `decodiloco init`, or give --config")
    return given or Path("run.toml")


LocalConfigFile = Annotated[
    Path | None, typer.Option("--config", help="The run's TOML file; default run.toml.")
]
RunFolder = Annotated[Path | None, typer.Option("--dir", help="The run folder; default runs/NAME.")]
ConfigFile = Annotated[Path, typer.Option("--config", help="The run's TOML file.")]
Settings = Annotated[
    list[str] | None,
    typer.Option("--set", help="Override a setting, such as outer.lr=0.4 or here.threads=2."),
]
ProcessId = Annotated[str | None, typer.Option("--id", help="Id of this process; default here.id.")]
RunArgument = Annotated[
    str, typer.Argument(metavar="RUN", help="A run folder, a run.toml or nats://host:port/run.")
]
WaitForOpen = Annotated[
    float,
    typer.Option(
        "--wait-for-open", min=0, metavar="SECONDS", help="How long to wait for the run to open."
    ),
]


# What every process of a run does first. Imports are deferred to keep --help fast.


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
