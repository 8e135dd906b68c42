"""Before a run: `decodiloco init` writes its config, and `data` shows what it would train on.

Imports are deferred to keep --help fast.
"""

from __future__ import annotations

import re
import shlex
import sys
import tomllib
from collections.abc import Iterator
from contextlib import chdir, suppress
from dataclasses import asdict
from importlib.resources import files
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.cli.options import ConfigArgument, Settings, find_config
from decodiloco.process.command_line import AsJson
from streams.atomic_file import write_atomically
from streams.errors import TransientError, UsageError, os_errors_as
from streams.json_text import to_json
from streams.sanitize import sanitize, sanitize_lines

if TYPE_CHECKING:
    from decodiloco.training.text.survey import Survey

NAMES_SHOWN = 10
PASSES, ONE_PASS_TOKENS_MIN = 3, 10**7
# H, P and the largest H by the least steps of the whole run.
# The closing pass adds about H for each learner.
SCHEDULES = {96: (12, 4, 96), 48: (6, 2, 48), 0: (2, 2, 16)}
_SCHEDULE = ("inner_steps", "fragments", "adapt.inner_steps_max")
_UNCOUNTED = 'tokens = "to be set by `decodiloco init` in this folder"'
_COUNTED = re.compile(
    r"(?m)^tokens = ([\d_]+)  # of all learners: .* the data's ([\d,]+) trained.*"
)
_NO_END = re.compile(r"(?m)^[ \t]*tokens *= *.to be set by .*")
_LORA_HEAD = "[run.model.lora]"
_LORA_TABLE = f"""
{_LORA_HEAD}  # without this table, the whole model is trained
# rank = 16
# alpha = 32
# targets = ["q_proj", "v_proj"]  # default: every linear layer but the head
# load_in_4bit = true  # QLoRA: hold the frozen model in 4 bits
"""


def init(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="Created if missing.")] = Path(),
    model: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Fine-tune this Hugging Face model or adapter, by name or folder. Default: train "
            "a small byte-level GPT.",
        ),
    ] = None,
    data: Annotated[
        str | None,
        typer.Option(metavar="PATH", help="Chats or text: a file, folder, glob or hf:// address."),
    ] = None,
    lora: Annotated[
        bool, typer.Option("--lora", help="Train a LoRA adapter instead of the whole model.")
    ] = False,
    load_in_4bit: Annotated[
        bool,
        typer.Option(
            "--load-in-4bit", help="With --lora: hold the frozen model in 4 bits (QLoRA)."
        ),
    ] = False,
) -> None:
    """Write a commented run.toml that `decodiloco up` runs as it is, and its JSON schema.

    With --model, it reads the tokenizer and counts the data, to set the run's end. After you follow
    its advice in run.toml, run it there without options to count again. Nothing else is changed.
    """
    from decodiloco.config.origins import config_schema

    config, schema = folder / "run.toml", folder / "run.schema.json"
    exists = UsageError(f"{config} exists already; edit it, or name another folder")
    if load_in_4bit and not lora:
        raise UsageError("--load-in-4bit needs --lora: quantized weights cannot be trained")
    if lora and model is None:
        raise UsageError("--lora needs --model, the model to adapt")
    if model is not None and data is None:
        raise UsageError("--model needs --data, the chats or text to train on")
    if folder != Path():  # `up` is started in that folder
        if model is not None and Path(model).is_dir():
            model = str(Path(model).absolute())
        if data not in (None, "stdlib") and "://" not in data and not data.startswith("~"):
            data = str(Path(data).absolute())
    with os_errors_as(TransientError, f"cannot write into {folder}", "name another folder"):
        earlier = config.read_text("utf-8-sig", "replace") if config.exists() else None
        text = _template("first_run" if model is None else "fine_tuning")
        if earlier is not None:
            text = earlier if model or data else _COUNTED.sub(_unless_edited, earlier)
            if not _NO_END.search(text):
                raise exists
        text = _with_options(text, model, data, lora, load_in_4bit)
        if model and data:
            from decodiloco.training.text.data_set import find_data_set

            find_data_set(data)  # a wrong path is corrected in the command, so it leaves no file
        folder.mkdir(parents=True, exist_ok=True)
        if earlier is not None:
            write_atomically(config, text)  # a full disk must not cost the user's edits
        elif not _create(config, text):
            raise exists
        if not _create(schema, to_json(config_schema(), indent=1) + "\n") and earlier is None:
            typer.echo(f"kept {schema}; `decodiloco config --schema` prints the current one")
        if _NO_END.search(text):
            write_atomically(config, _with_end(text, config))
    typer.echo(f"wrote {config}; start the run with: {_change_folder(folder)}decodiloco up")


def _unless_edited(end: re.Match[str]) -> str:
    """An end that the user has changed stays."""
    tokens, of_pass = int(end[1]), int(end[2].replace(",", ""))
    return _UNCOUNTED if tokens == _passes(of_pass) * of_pass else end[0]


def _passes(tokens: int) -> int:
    return PASSES if tokens < ONE_PASS_TOKENS_MIN else 1


def _change_folder(folder: Path) -> str:
    return "" if folder == Path() else f"cd {shlex.quote(str(folder))} && "


def _template(name: str) -> str:
    return files("decodiloco.cli").joinpath(f"{name}.toml").read_text("utf-8")


def _with_options(
    text: str, model: str | None, data: str | None, lora: bool, load_in_4bit: bool
) -> str:
    from decodiloco.config.resolving import flatten
    from decodiloco.launch.config import toml_literal

    for key, value in (("from", model), ("data", data)):
        if value is not None:
            text = _with_value(text, key, toml_literal(value), r"\".*?(?<!\\)\"|'.*?'")
    if lora and f"\n{_LORA_HEAD}" not in text:
        text = text.replace("\n[run.training]", _LORA_TABLE + "\n[run.training]", 1)
        text = text.replace("# lr = 5e-5", "# lr = 2e-4")
    if load_in_4bit:
        text = text.replace("# load_in_4bit = true", "load_in_4bit = true")
    asked = {"model.from": model, "training.data": data, "model.lora.load_in_4bit": load_in_4bit}
    with suppress(tomllib.TOMLDecodeError):  # reading the file gives the place
        found = flatten(tomllib.loads(text))
        lacking = [key for key, each in asked.items() if each and found.get(f"run.{key}") != each]
        if lacking := lacking + ["model.lora"] * (lora and f"\n{_LORA_HEAD}" not in text):
            raise UsageError(f"run.toml has been edited; set {lacking[0]} there yourself")
    return text


def _with_value(text: str, key: str, value: object, old: str) -> str:
    pattern = rf"(?m)^[ \t]*{re.escape(key)} *= *(?:{old})"
    return re.sub(pattern, lambda _: f"{key} = {value}", text, count=1)


def _with_end(text: str, path: Path) -> str:
    """The file with an end and a schedule that fit its data."""
    survey = _survey(path)
    tokens = survey.counts["trained_tokens"]
    passes = _passes(tokens)
    steps = passes * (survey.steps or 0)
    fitting = SCHEDULES[max(least for least in SCHEDULES if least <= steps)]
    lines = [
        [f"\n{key} = {x} " for key, x in zip(_SCHEDULE, each, strict=True)]
        for each in SCHEDULES.values()
    ]
    if any(all(line in text for line in each) for each in lines):  # else the user has chosen
        for key, value in zip(_SCHEDULE, fitting, strict=True):
            text = _with_value(text, key, value, r"\d+")
    over = "one pass" if passes == 1 else f"{passes} passes"
    comment = f"of all learners: {over} over the data's {tokens:,} trained tokens"
    return _NO_END.sub(f"tokens = {passes * tokens:_}  # {comment}", text)


def _survey(path: Path) -> Survey:
    """Prints what is not trained. A refusal says where to follow its advice."""
    from decodiloco.config.loading import read_tables
    from decodiloco.launch.config import local_config
    from decodiloco.training.hf_model import check_bitsandbytes
    from decodiloco.training.text.audit import unused_warning
    from decodiloco.training.text.survey import survey_data

    tables = read_tables(path)
    with suppress(KeyError, TypeError):  # the config's check names what is wrong
        del tables["run"]["end"]["tokens"]
    try:
        with chdir(path.parent):  # paths in the file are relative to it
            config, _ = local_config(tables, str(path), (), None)
            if config.run.model.lora and config.run.model.lora.load_in_4bit:
                check_bitsandbytes()
            survey = survey_data(config)
    except UsageError as error:
        again = f"{_change_folder(path.parent)}decodiloco init"
        raise UsageError(f"{error}. Edit {path}, and complete it with: {again}") from None
    lines = [*warning_lines(survey)]
    if left_out := [f"{name} ({reason})" for name, reason in survey.left_out_files.items()]:
        names = sanitize(", ".join(left_out[:NAMES_SHOWN]))
        count = f"{len(left_out):,} files are" if left_out[1:] else "1 file is"
        lines.insert(0, f"{count} skipped: {names}")
    if survey.unused_fields:
        lines.append(unused_warning(survey.unused_fields, survey.checked_records))
    for line in lines:
        typer.echo(f"WARNING: {line}", err=True)
    if lines:
        typer.echo(f"after editing {path}, run `decodiloco init` beside it to update the end")
    return survey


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


def show_data(
    run: ConfigArgument = None,
    settings: Settings = None,
    read_all: Annotated[
        bool, typer.Option("--all", help="Check and count every record, also of large data.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Show the files and tokens that a new run would train on, its unused fields and a sample.

    The sample is what the model sees, with the trained tokens marked. This needs no server and
    loads no weights. Counts of more than a few megabytes are estimated.
    """
    from decodiloco.config.loading import read_tables
    from decodiloco.launch.config import local_config

    path = find_config(run)
    config, _ = local_config(read_tables(path), str(path), settings or (), None)
    from decodiloco.training.text.survey import survey_data

    survey = survey_data(config, read_all)
    report = to_json(asdict(survey)) if as_json else "\n".join(_lines(survey))
    encoding = sys.stdout.encoding or "utf-8"  # a sample may have any character
    typer.echo(report.encode(encoding, "backslashreplace").decode(encoding))


def warning_lines(survey: Survey) -> Iterator[str]:
    """How many chats are not trained on as they are, a line for each cause."""
    from decodiloco.training.text.audit import loss_lines

    about = "about " if survey.is_estimate else ""
    yield from (about + line for line in loss_lines(survey.counts, survey.context))
    yield from survey.warnings


def _lines(survey: Survey) -> Iterator[str]:
    from decodiloco.training.text.audit import COLUMNS_ADVICE, unused_lines

    counts, about = survey.counts, "about " if survey.is_estimate else ""
    rows = {
        "subset": [survey.subset] * bool(survey.subset),
        "trained on": survey.files,
        "validation": survey.validation_files or [f"{100 * survey.held_out_share:g} % of that"],
        "skipped": [f"{name} ({reason})" for name, reason in survey.left_out_files.items()],
    }
    for label, names in rows.items():
        more = [f"and {len(names) - NAMES_SHOWN:,} more"] if len(names) > NAMES_SHOWN else []
        for number, name in enumerate(names[:NAMES_SHOWN] + more):
            yield f"{'' if number else label:16}{sanitize(name)}"
    yield f"{'read as':16}{survey.kind}, in sequences of {survey.context:,} tokens"
    for key in ("records", "tokens", "trained_tokens"):
        if key in counts:
            yield f"{key.replace('_', ' '):16}{about}{counts[key]:,}"
    if survey.end_tokens:
        yield f"{'end.tokens':16}{survey.end_tokens / counts['trained_tokens']:.1f} times that"
    yield from (f"{'':16}{line}" for line in warning_lines(survey))
    if unused := unused_lines(survey.unused_fields, survey.checked_records):
        for number, line in enumerate(unused + [COLUMNS_ADVICE] * (survey.kind != "bytes")):
            yield f"{'' if number else 'unused fields':16}{line}"
    if survey.kind == "chats":
        yield f"{'stops at':16}{sanitize(', '.join(survey.stop_tokens))}"
    if survey.is_estimate:
        yield f"{'':16}--all reads every record"
    yield "\nA sample as the model sees it; ⟦these tokens⟧ are trained:\n"
    parts = ((sanitize_lines(text), is_trained) for text, is_trained in survey.sample)
    yield "".join(typer.style(f"⟦{text}⟧", "green") if marked else text for text, marked in parts)
