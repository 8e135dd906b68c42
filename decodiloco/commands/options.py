"""Options that several commands share. Imports only typer, so that `--help` is fast."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer


def examples(*lines: str) -> str:
    """A help epilog whose lines are not rewrapped."""
    return "\b\nExamples:\n" + "\n".join(f"  {line}" for line in lines)


ConfigFile = Annotated[Path, typer.Option("--config", help="The run's TOML file.")]
Settings = Annotated[
    list[str] | None,
    typer.Option("--set", help="Override a setting, such as outer.lr=0.4 or here.threads=2."),
]
ProcessId = Annotated[str | None, typer.Option("--id", help="Id of this process; default here.id.")]
RunArgument = Annotated[
    str, typer.Argument(metavar="RUN", help="A run folder, a run.toml or nats://host:port/run.")
]
AsJson = Annotated[bool, typer.Option("--json", help="One JSON object on the last line.")]
StoreEndpoint = Annotated[
    str | None, typer.Option("--store-endpoint", help="Address of an S3 server that is not AWS.")
]
WaitForOpen = Annotated[
    float,
    typer.Option(
        "--wait-for-open", min=0, metavar="SECONDS", help="How long to wait for the run to open."
    ),
]
