"""`decodiloco config`: prints all settings, or their schema. Imports are deferred for --help."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.commands.options import LocalConfigFile, RunFolder, Settings, find_config
from decodiloco.config.times import CONFIG_STORE_SECONDS_MAX
from decodiloco.process.command_line import AsJson
from streams.errors import Failure
from streams.json_text import to_json

if TYPE_CHECKING:
    from decodiloco.config import Config, RunConfig
    from decodiloco.config.origins import Setting

_DECODER_KEYS = ("model.layers", "model.width", "model.heads", "model.tied")


def show_config(
    config: LocalConfigFile = None,
    settings: Settings = None,
    folder: RunFolder = None,
    offline: Annotated[bool, typer.Option("--offline", help="Do not read the store.")] = False,
    schema: Annotated[
        bool, typer.Option("--schema", help="Print the JSON schema of config files instead.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Print every setting with its value, default and origin. Credentials are left out.

    The origin is file, --set, default, auto (chosen for this run), or opening (left out here, and
    fixed when the run was opened). The opening is read from the store; no server is needed.
    """
    from decodiloco.config.loading import read_tables
    from decodiloco.config.origins import list_settings
    from decodiloco.config.schema import config_schema
    from decodiloco.local.local_config import local_config

    if schema:
        typer.echo(to_json(config_schema(), indent=None if as_json else 1))
        return
    path, overrides = find_config(config), settings or ()
    file = read_tables(path)
    loaded, _ = local_config(file, str(path), overrides, folder)
    opened, note = (None, "the store was not read") if offline else _find_opening(loaded)
    listed = list_settings(loaded, file, overrides, opened)
    if as_json:
        report = {"run": loaded.run.name, "opened": opened is not None, "note": note}
        typer.echo(to_json({**report, "settings": [asdict(setting) for setting in listed]}))
    else:
        lines = _lines(listed, has_source=bool(loaded.run.model.source))
        typer.echo("\n".join([*lines, "", f"run {loaded.run.name}: {note}"]))


def _find_opening(config: Config) -> tuple[RunConfig | None, str]:
    from decodiloco.config.origins import redacted_text
    from decodiloco.local.earlier_run import stored_settings
    from streams.sanitize import sanitize_lines

    try:
        opened = stored_settings(config, CONFIG_STORE_SECONDS_MAX)
    except Failure as failure:
        reason = sanitize_lines(redacted_text(str(failure)))
        return None, f"its opening, if any, was not read: {reason}"
    if opened is None:
        return None, '"auto" is chosen at opening; these are the settings for a new run'
    return opened, "its opening was read from the store"


def _lines(settings: Sequence[Setting], has_source: bool) -> Iterator[str]:
    from decodiloco.config.training import FITTED_KEYS

    width = max(len(setting.key) for setting in settings)
    yield f"{'setting':{width}}  {'origin':7}  {'default':23}  value"
    for each in settings:
        name, default, value = each.key.removeprefix("run."), _text(each.default), _text(each.value)
        if has_source and name in FITTED_KEYS:
            default = "fits the model"
        elif has_source and name in _DECODER_KEYS:
            default, value = "-", "unused with model.from"
        line = f"{each.key:{width}}  {each.origin:7}  {default:23}  {value}"
        yield f"{line}  CONFLICT: the run has {_text(each.opened)}" if each.conflict else line


def _text(value: object) -> str:
    return "-" if value is None else to_json(value)
