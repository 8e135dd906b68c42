"""`decodiloco init`: writes a first run.toml and its schema. Imports are deferred for --help."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

import typer

from streams.errors import AskedWrongly, Trouble
from streams.json_text import to_json


def init(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="Created if missing.")] = Path(),
) -> None:
    """Write a commented run.toml that `decodiloco up` runs as it is, and its JSON schema.

    No file is overwritten.
    """
    from importlib.resources import files

    from decodiloco.config.schema import config_schema

    config, schema = folder / "run.toml", folder / "run.schema.json"
    template = files("decodiloco.commands").joinpath("first_run.toml").read_text("utf-8")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if not _create(config, template):
            raise AskedWrongly(f"{config} exists already; edit it, or name another folder")
        if not _create(schema, to_json(config_schema(), indent=1) + "\n"):
            typer.echo(f"kept {schema}; `decodiloco config --schema` prints the current one")
    except OSError as error:
        raise Trouble(
            f"cannot write into {folder}: {error.strerror}; name another folder"
        ) from None
    change_folder = "" if folder == Path() else f"cd {shlex.quote(str(folder))} && "
    typer.echo(f"wrote {config}; start the run with: {change_folder}decodiloco up")


def _create(path: Path, text: str) -> bool:
    """Writes a new file, whole or not at all. Returns False if the name is taken."""
    try:
        file = path.open("x", encoding="utf-8")
    except FileExistsError:
        return False
    try:
        with file:
            file.write(text)
    except OSError:
        path.unlink()
        raise
    return True
