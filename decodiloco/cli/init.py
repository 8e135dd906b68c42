"""`decodiloco init`. Imports are deferred to keep --help fast."""

from __future__ import annotations

import shlex
from importlib.resources import files
from pathlib import Path
from string import Template
from typing import Annotated

import typer

from decodiloco.cli.data import NAMES_SHOWN, loss_lines
from streams.errors import AskedWrongly, Trouble
from streams.json_text import to_json
from streams.sanitize import sanitize

PASSES, ONE_PASS_TOKENS_MIN = 3, 10**7
# H and P by the least steps of the whole run. The closing pass adds about H for each learner.
SCHEDULES = {96: (12, 4), 48: (6, 2), 0: (2, 2)}
_LORA_TABLE = """
[run.model.lora]  # without this table, the whole model is trained
# rank = 16
# alpha = 32
# targets = ["q_proj", "v_proj"]  # left out: every linear layer but the head
"""


def init(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="Created if missing.")] = Path(),
    model: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Fine-tune this Hugging Face model or adapter, by name or folder. Default: train "
            "a small byte decoder.",
        ),
    ] = None,
    data: Annotated[
        str | None,
        typer.Option(metavar="PATH", help="Chats or text: a file, folder, glob or hf:// address."),
    ] = None,
    lora: Annotated[
        bool, typer.Option("--lora", help="Train a LoRA adapter instead of the whole model.")
    ] = False,
) -> None:
    """Write a commented run.toml that `decodiloco up` runs as it is, and its JSON schema.

    With --model, it reads the tokenizer and counts the data, to set the run's end. No file is
    overwritten.
    """
    from decodiloco.config.schema import config_schema

    config, schema = folder / "run.toml", folder / "run.schema.json"
    exists = AskedWrongly(f"{config} exists already; edit it, or name another folder")
    if lora and model is None:
        raise AskedWrongly("--lora needs --model, the model to adapt")
    if model is not None and data is None:
        raise AskedWrongly("--model needs --data, the chats or text to train on")
    if folder != Path():  # `up` is started in that folder
        if model is not None and Path(model).is_dir():
            model = str(Path(model).absolute())
        if data not in (None, "stdlib") and "://" not in data and not data.startswith("~"):
            data = str(Path(data).absolute())
    try:
        if config.exists():
            raise exists
        text = _first_run(data) if model is None else _fine_tuning(model, str(data), lora)
        folder.mkdir(parents=True, exist_ok=True)
        if not _create(config, text):
            raise exists
        if not _create(schema, to_json(config_schema(), indent=1) + "\n"):
            typer.echo(f"kept {schema}; `decodiloco config --schema` prints the current one")
    except OSError as error:
        raise Trouble(
            f"cannot write into {folder}: {error.strerror}; name another folder"
        ) from None
    change_folder = "" if folder == Path() else f"cd {shlex.quote(str(folder))} && "
    typer.echo(f"wrote {config}; start the run with: {change_folder}decodiloco up")


def _first_run(data: str | None) -> str:
    from decodiloco.local.settings import toml_literal

    text = files("decodiloco.cli").joinpath("first_run.toml").read_text("utf-8")
    return text.replace('data = "stdlib"', f"data = {toml_literal(data or 'stdlib')}")


def _fine_tuning(model: str, data: str, lora: bool) -> str:
    from decodiloco.config import parse_config
    from decodiloco.local.settings import toml_literal
    from decodiloco.training.text.survey import survey_data

    run = {"name": "first", "model": {"from": model}, "training": {"data": data}}
    here = {"store": "unused", "device": "auto"}
    survey = survey_data(parse_config({"run": run, "here": here}, "decodiloco init"))
    if left_out := [f"{name} ({reason})" for name, reason in survey.left_out_files.items()]:
        names = sanitize(", ".join(left_out[:NAMES_SHOWN]))
        typer.echo(f"WARNING: {len(left_out):,} files are left out: {names}", err=True)
    for line in loss_lines(survey):
        typer.echo(f"WARNING: {line}", err=True)
    tokens = survey.counts["trained_tokens"]
    passes = PASSES if tokens < ONE_PASS_TOKENS_MIN else 1
    steps = passes * (survey.steps or 0)
    inner_steps, fragments = SCHEDULES[max(least for least in SCHEDULES if least <= steps)]
    template = files("decodiloco.cli").joinpath("fine_tuning.toml").read_text("utf-8")
    return Template(template).substitute(
        inner_steps=inner_steps,
        fragments=fragments,
        inner_steps_max=8 * inner_steps,
        model=toml_literal(model),
        data=toml_literal(data),
        lora=_LORA_TABLE if lora else "",
        lr="2e-4" if lora else "5e-5",
        tokens=f"{passes * tokens:_}",
        passes="one pass" if passes == 1 else f"{passes} passes",
        pass_tokens=f"{tokens:,}",
    )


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
