"""Lists the fields in which two nested values differ."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields, is_dataclass
from typing import Any

from pydantic import BaseModel

DIGITS = 16
ABSENT = "absent"
TEXT_MAX = 120


@dataclass(frozen=True, slots=True)
class FieldChange:
    """The path of a differing field and its value on each side."""

    path: str
    one: str
    other: str

    def __str__(self) -> str:
        return f"{self.path}: {self.one} -> {self.other}"


def field_changes(one: object, other: object, path: str = "") -> Iterator[FieldChange]:
    """The differing leaves of two values, in the first value's order.

    Descends into models, dataclasses, mappings and sequences. A missing field is `absent`.
    """
    if isinstance(one, _Absent) or isinstance(other, _Absent):
        yield FieldChange(path, format_value(one), format_value(other))
        return
    parts, others = _parts(one), _parts(other)
    if parts is None or others is None:
        is_nan = all(isinstance(each, float) and math.isnan(each) for each in (one, other))
        if (one != other and not is_nan) or type(one) is not type(other):
            yield FieldChange(path, format_value(one), format_value(other))
        return
    for name in (*parts, *(name for name in others if name not in parts)):
        mine, theirs = parts.get(name, _ABSENT), others.get(name, _ABSENT)
        yield from field_changes(mine, theirs, _child_path(path, name))


def format_value(value: object) -> str:
    """A short text for a value; digests are cut to their first digits."""
    match value:
        case _Absent():
            text = ABSENT
        case bytes():
            text = value.hex()[:DIGITS] or "empty"
        case str():
            text = value
        case _:
            parts = _parts(value)
            text = repr(value) if parts is None else _format_parts(value, parts)
    return text if len(text) <= TEXT_MAX else text[: TEXT_MAX - 1] + "…"


def _format_parts(value: object, parts: Mapping[str | int, object]) -> str:
    if isinstance(value, list | tuple):
        return "[" + ", ".join(format_value(each) for each in parts.values()) + "]"
    return "{" + ", ".join(f"{name} {format_value(each)}" for name, each in parts.items()) + "}"


def _parts(value: object) -> Mapping[str | int, Any] | None:
    """The children of a container by name or index; None for a leaf."""
    match value:
        case BaseModel():
            return {name: getattr(value, name) for name in type(value).model_fields}
        case list() | tuple():
            return dict(enumerate(value))
        case dict():
            return value
        case _ if is_dataclass(value):
            return {each.name: getattr(value, each.name) for each in fields(value)}
        case _:
            return None


def _child_path(path: str, name: str | int) -> str:
    if isinstance(name, int):
        return f"{path}[{name}]"
    return f"{path}.{name}" if path else name


class _Absent:
    """Stands for a field that one side lacks."""


_ABSENT = _Absent()
