"""Turns pydantic's validation errors into messages, with the nearest settings that exist."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from difflib import SequenceMatcher
from typing import Any, get_args

from pydantic import AliasChoices, BaseModel, ValidationError
from pydantic.fields import FieldInfo

from decodiloco.config.table import STORED_KEYS
from streams.sanitize import sanitize
from streams.subjects import NAME_RULE

_SECRET = re.compile(r"//[^\s/'\"]*@")  # a name and password in an address
_UP_HINT = " (`decodiloco up` needs none, and writes runs/NAME/run.toml for the other commands)"
_NOT_A_TABLE = ("model_type", "model_attributes_type", "dict_type")

KeyPath = tuple[str, ...]
SIMILARITY_MIN = 0.6
SIMILARITY_ELSEWHERE_MIN = 0.75  # for a key of another table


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
    if kind == "missing" and isinstance(fault["loc"][-1], int):
        return f"{given} has too few values"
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
    fields = _table_at(loc[:-1], root).model_fields
    known = sorted(key_of(name, field) for name, field in fields.items())
    if loc[-1] in fields:  # the released name, beside today's
        return f"another name of {key_of(loc[-1], fields[loc[-1]])}; give only one of them"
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
        table = type_of(field) if field else None
    return keys


def _table_at(keys: Sequence[Any], root: type[BaseModel]) -> type[BaseModel]:
    table = root
    for key in keys:
        table = type_of(table.model_fields[str(key)])
    return table


def key_of(name: str, field: FieldInfo) -> str:
    """The key of a field in a TOML file."""
    alias = field.validation_alias
    return str(alias.choices[0]) if isinstance(alias, AliasChoices) else name


def type_of(field: FieldInfo) -> Any:
    """The type of a field; of a table that may be left out, the table."""
    return next(filter(_is_table, get_args(field.annotation)), field.annotation)


def key_paths(table: type[BaseModel], prefix: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    """Path and type of everything in a table and the tables below it."""
    for name, field in table.model_fields.items():
        annotation = type_of(field)
        yield (*prefix, key_of(name, field)), annotation
        if _is_table(annotation):
            yield from key_paths(annotation, (*prefix, name))


def takes_text(root: type[BaseModel], path: Sequence[str]) -> bool:
    """Whether a setting is one string, such as a name or an address."""
    annotation = dict(key_paths(root)).get(tuple(path))
    options = get_args(annotation) if type(None) in get_args(annotation) else (annotation,)
    return any(getattr(option, "__origin__", option) is str for option in options)


def nearest_paths(root: type[BaseModel], path: KeyPath, is_table: bool) -> list[str]:
    """The best matches in all tables, as `run.end.merges` or `[run.outer]`; none if all are far.

    Of equally similar names, those of the same kind win, then those in the same table.
    """
    given = path[-1][:100].lower().replace("-", "_")
    ranked: dict[tuple[float, bool, bool], list[str]] = {}
    for known, annotation in key_paths(root):
        spellings = [known[-1], "_".join(known[-2:])]  # `outer_lr` for `outer.lr`
        if stored := STORED_KEYS.get(".".join(known)):
            spellings.append(stored.rpartition(".")[2])
        similarity = max(SequenceMatcher(None, given, each).ratio() for each in spellings)
        if known[-1].startswith(f"{given}_"):  # without its unit
            similarity = max(similarity, SIMILARITY_ELSEWHERE_MIN)
        is_here = known[:-1] == path[:-1]
        if similarity >= (SIMILARITY_MIN if is_here else SIMILARITY_ELSEWHERE_MIN):
            rank = similarity, _is_table(annotation) == is_table, is_here
            text = ".".join(known)
            ranked.setdefault(rank, []).append(f"[{text}]" if _is_table(annotation) else text)
    return ranked[max(ranked)] if ranked else []


def _is_table(annotation: Any) -> bool:
    return isinstance(annotation, type) and issubclass(annotation, BaseModel)
