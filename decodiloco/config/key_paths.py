"""The full paths of all settings and tables, and the nearest ones to a path that does not exist."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from difflib import SequenceMatcher
from typing import Any, get_args

from pydantic import BaseModel

KeyPath = tuple[str, ...]
SIMILARITY_MIN = 0.6
SIMILARITY_ELSEWHERE_MIN = 0.75  # for a key of another table


def key_paths(table: type[BaseModel], prefix: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    """Path and type of everything in a table and the tables below it."""
    for name, field in table.model_fields.items():
        annotation: Any = field.annotation
        yield (*prefix, name), annotation
        if _is_table(annotation):
            yield from key_paths(annotation, (*prefix, name))


def takes_text(root: type[BaseModel], path: Sequence[str]) -> bool:
    """Whether a setting is one string, such as a name or an address."""
    annotation = dict(key_paths(root)).get(tuple(path))
    options = get_args(annotation) if type(None) in get_args(annotation) else (annotation,)
    return any(getattr(option, "__origin__", option) is str for option in options)


def nearest_paths(root: type[BaseModel], path: KeyPath, is_table: bool) -> list[str]:
    """The best matches in all tables, as `run.end.steps` or `[run.outer]`; none if all are far.

    Of equally similar names, those of the same kind win, then those in the same table.
    """
    given = path[-1][:100].lower().replace("-", "_")
    ranked: dict[tuple[float, bool, bool], list[str]] = {}
    for known, annotation in key_paths(root):
        spellings = known[-1], "_".join(known[-2:])  # `outer_lr` for `outer.lr`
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
