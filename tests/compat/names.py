"""The names that programs may rely on, by group. Hidden second names count.

`python -m tests.compat.names` prints them, for `releases/names-VERSION.json`. Groups that begin
with `json:` are added there from the output of the release's commands.
"""

import importlib
import inspect
import json
import re
import typing
from pathlib import Path

import typer.main

import decodiloco
import decodiloco.cli
import replay.cli
from decodiloco.config import Config
from streams import events
from tests.tidy.repository import PACKAGES, text_of

FOLDER = Path(__file__).with_name("releases")
RELEASES = ("0.1", "0.2", "0.3", "0.4", "0.5", "0.6", "0.7")
INTEGRATIONS = (
    "data.ResumableBatches",
    "lightning.LightningLearner",
    "transformers.TransformersLearner",
)


def released_names(release):
    return json.loads((FOLDER / f"names-{release}.json").read_text(encoding="utf-8"))


def current_names():
    metrics = re.findall(r"\bdecodiloco_[a-z_]+\b", text_of("docs/reference/metrics.md"))
    groups = dict([*_commands(), *_functions(), *_events(), *_errors()])
    return {**groups, "settings": sorted({*_settings(Config)}), "metrics": sorted({*metrics})}


def _commands():
    for program, app in (("decodiloco", decodiloco.cli.app), ("replay", replay.cli.app)):
        for name, command in typer.main.get_command(app).commands.items():
            options = [one for each in command.params for one in each.opts + each.secondary_opts]
            yield f"commands: {program} {name}", options


def _settings(table, prefix=""):
    for key, field in table.model_fields.items():
        if hasattr(field.annotation, "model_fields"):
            yield from _settings(field.annotation, f"{prefix}{key}.")
        else:
            aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
            yield from (prefix + name for name in (key, *aliases) if name)


def _functions():
    for module in map(importlib.import_module, ("decodiloco", "decodiloco.merge", "replay")):
        for name in module.__all__:
            if inspect.isfunction(value := getattr(module, name)):
                yield f"functions: {module.__name__}.{name}", _parameters(value)
    for name, value in vars(typing.get_type_hints(decodiloco.join)["return"]).items():
        if not name.startswith("_"):
            yield f"functions: Session.{name}", _parameters(value)
    for path in INTEGRATIONS:
        module, name = f"decodiloco.integrations.{path}".rsplit(".", 1)
        value = getattr(importlib.import_module(module), name)
        yield f"functions: {module}.{name}", _parameters(value)


def _parameters(value):
    return list(inspect.signature(value).parameters) if callable(value) else []


def _events():
    for name, kind in inspect.getmembers(events, inspect.isclass):
        if hasattr(kind, "model_fields") and kind.__module__.startswith("streams."):
            properties = [key for key, value in vars(kind).items() if isinstance(value, property)]
            yield f"events: {name}", sorted([*kind.model_fields, *properties])


def _errors():
    for package in PACKAGES:
        classes = inspect.getmembers(importlib.import_module(f"{package}.errors"), inspect.isclass)
        names = [name for name, kind in classes if issubclass(kind, BaseException)]
        yield f"errors: {package}.errors", names


if __name__ == "__main__":
    rows = (f" {json.dumps(key)}: {json.dumps(row)}" for key, row in current_names().items())
    print("{", ",\n".join(rows), "}", sep="\n")
