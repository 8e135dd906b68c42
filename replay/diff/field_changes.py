"""Lists the fields in which two nested values differ."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields, is_dataclass
from typing import Any

from pydantic import BaseModel

DIGITS = 16

_ABSENT = object()  # stands for a field that one side lacks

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
    parts = _parts(one)
    others = _parts(other)
    if parts is None or others is None:
        is_nan = all(isinstance(value, float) and math.isnan(value) for value in (one, other))
        if (one != other and not is_nan) or type(one) is not type(other):
            yield FieldChange(path, format_value(one), format_value(other))
        return
    added = [name for name in others if name not in parts]
    for name in (*parts, *added):
        child_a = parts.get(name, _ABSENT)
        child_b = others.get(name, _ABSENT)
        yield from field_changes(child_a, child_b, _child_path(path, name))


def format_value(value: object) -> str:
    """A short text for a value; digests are cut to their first digits."""
    match value:
        case _ if value is _ABSENT:
            text = "absent"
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
        return "[" + ", ".join(format_value(part) for part in parts.values()) + "]"
    return "{" + ", ".join(f"{name} {format_value(part)}" for name, part in parts.items()) + "}"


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
            return {member.name: getattr(value, member.name) for member in fields(value)}
        case _:
            return None


def _child_path(path: str, name: str | int) -> str:
    if isinstance(name, int):
        return f"{path}[{name}]"
    return f"{path}.{name}" if path else name
