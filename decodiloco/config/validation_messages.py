"""Turns pydantic's validation errors into messages for the author of a config."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, cast

from pydantic import BaseModel, ValidationError

from decodiloco.config.key_paths import nearest_paths
from streams.sanitize import sanitize
from streams.subjects import NAME_RULE

_SECRET = re.compile(r"//[^\s/'\"]*@")  # a name and password in an address
_UP_HINT = " (`decodiloco up` needs none, and writes runs/NAME/run.toml for the other commands)"
_NOT_A_TABLE = ("model_type", "model_attributes_type", "dict_type")


def validation_messages(error: ValidationError, origin: str, root: type[BaseModel]) -> list[str]:
    """One line per invalid setting; the errors for the alternatives of a union are joined.

    `origin` is where the config came from, `root` the model of its outermost table.
    """
    by_key: dict[str, list[str]] = {}
    for fault in error.errors(include_url=False):
        location = sanitize(".".join(_setting_path(fault["loc"], root)))
        by_key.setdefault(location, []).append(_message(fault, root))
    return [
        f"{origin}: {location}: {', or: '.join(reasons)}" for location, reasons in by_key.items()
    ]


def _message(fault: Any, root: type[BaseModel]) -> str:
    kind, given = fault["type"], _format_value(fault["input"])
    if kind == "extra_forbidden":
        return _unknown_setting_message(fault["loc"], root, isinstance(fault["input"], dict))
    if kind == "missing":
        hint = _UP_HINT if fault["loc"] in (("here",), ("here", "store")) else ""
        return _missing_setting_message(fault["loc"], root) + hint
    if kind in _NOT_A_TABLE:
        return f"expected a table of settings, got {given}"
    if kind == "string_pattern_mismatch":  # only names have a pattern
        return f"{given}: {NAME_RULE}"
    if kind == "value_error":
        return str(fault["ctx"]["error"])
    return str(fault["msg"]).replace("Input", given) + _spelling_hint(kind, fault["input"])


def _spelling_hint(kind: str, value: Any) -> str:
    """How to write a value whose meaning is clear and whose TOML type is wrong."""
    if kind == "string_type" and isinstance(value, int | float):
        return "; put it in quotes"
    if kind in ("int_type", "float_type", "bool_type") and isinstance(value, str):
        return "; leave out the quotes" if re.fullmatch(r"[0-9.]+|true|false", value) else ""
    if kind == "int_type" and isinstance(value, float):
        return f"; write {int(value):_}" if value.is_integer() and abs(value) <= 2**53 else ""
    return ""


def _unknown_setting_message(loc: Sequence[Any], root: type[BaseModel], is_table: bool) -> str:
    known = sorted(_table_at(loc[:-1], root).model_fields)
    near = nearest_paths(root, tuple(map(str, loc)), is_table)
    hint = f"did you mean {' or '.join(near)}?" if near else f"known are {', '.join(known)}"
    return f"no such setting; {hint}"


def _missing_setting_message(loc: Sequence[Any], root: type[BaseModel]) -> str:
    field = _table_at(loc[:-1], root).model_fields[str(loc[-1])]
    if field.description is None:
        return f"there is no table [{'.'.join(str(part) for part in loc)}]; write one"
    return f"not given, and it has no default. {field.description}"


def _format_value(given: Any) -> str:
    """A value roughly as it is written in TOML, shortened and without credentials."""
    text = str(given).lower() if isinstance(given, bool) else _SECRET.sub("//", repr(given))
    return text if len(text) <= 60 else f"{text[:57]}..."


def _setting_path(loc: Sequence[Any], root: type[BaseModel]) -> list[str]:
    """The TOML keys in an error location, without pydantic's names of union alternatives."""
    table: Any = root
    keys: list[str] = []
    for part in loc:
        if not (isinstance(table, type) and issubclass(table, BaseModel)):
            break
        keys.append(str(part))
        field = table.model_fields.get(str(part))
        table = field.annotation if field else None
    return keys


def _table_at(keys: Sequence[Any], root: type[BaseModel]) -> type[BaseModel]:
    table = root
    for key in keys:
        table = cast(type[BaseModel], table.model_fields[str(key)].annotation)
    return table
