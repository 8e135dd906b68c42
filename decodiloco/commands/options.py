"""Options that several commands share. Imports only typer, so that `--help` is fast."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from streams.errors import AskedWrongly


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
