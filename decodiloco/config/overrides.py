"""Applies `--set key=value` to the TOML tables of a config, before validation."""

from __future__ import annotations

import tomllib
from typing import Any

from decodiloco.config.settings import Config
from decodiloco.config.table import STORED_KEYS
from decodiloco.config.validation_messages import takes_text
from decodiloco.errors import ConfigInvalid
from streams.address import strip_credentials


def apply_override(tables: dict[str, Any], setting: str) -> None:
    """Write `key=value` into nested tables. Raises ConfigInvalid if it is malformed."""
    path, equals, text = setting.partition("=")
    if not equals or not path:
        redacted = strip_credentials(setting)  # it may be a bare address with a password
        raise ConfigInvalid(f"cannot set {redacted!r}: write it as key=value, such as outer.lr=0.4")
    keys = path.split(".")
    if keys[0] not in ("run", "here"):
        keys.insert(0, "run")
    value = parse_value(text)
    if takes_text(Config, keys) and not isinstance(value, str | list | dict):
        value = text  # a name such as 2024, 1e3 or inf
    table = tables
    for key in keys[:-1]:
        table = table.setdefault(key, {})
        if not isinstance(table, dict):
            raise ConfigInvalid(
                f"cannot set {strip_credentials(setting)!r}: {key} is a value, not a table"
            )
    for spellings in STORED_KEYS.items():  # either spelling overrides the other
        if ".".join(keys) in spellings:
            for spelling in spellings:
                table.pop(spelling.rpartition(".")[2], None)
    table[keys[-1]] = value


def parse_value(text: str) -> Any:
    """Parse a TOML value; anything else is a string."""
    try:
        tables = tomllib.loads(f"value = {text}")
    except (ValueError, RecursionError):
        return text
    return tables["value"] if len(tables) == 1 else text
