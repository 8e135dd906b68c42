"""The settings of the demo, and their serialization to a run.toml."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from decodiloco.config import Config

LEARNERS = 3
STEPS = 150  # about 400 inner steps per learner, 240 for one that is killed
SYNCERS = 2
TOML_HEADER = "# Written by `decodiloco demo` or `up`. The address of an embedded server changes.\n"


def demo_tables(
    name: str, learners: int, steps: int, data: str | None, here: Mapping[str, str]
) -> dict[str, Any]:
    """The tables of a demo's run.toml: a small decoder in six fragments, with H = 12."""
    training: dict[str, Any] = {
        "batch_sequences": 4,
        "evaluate_merges": 12,
        "evaluate_tokens": 16384,
    }
    if data is not None:
        training["data"] = data
    return {
        "run": {
            "name": name,
            "fragments": 6,
            "inner_steps": 12,
            "learners_min": learners,
            "window": {"gamma": 0.8, "step_seconds": 0.2, "upload_seconds": 0.05},
            "times": {"lost_seconds": 5.0},
            "end": {"merges": steps},
            "model": {"layers": 4, "width": 128, "heads": 4, "context": 64},
            "training": training,
        },
        "here": dict(here),
    }


def without_decoder_settings(tables: Mapping[str, Any]) -> dict[str, Any]:
    """A demo's tables for a model with `from`, whose size decides these settings at opening."""
    dropped = ("model", "window", "times")
    run = {key: value for key, value in tables["run"].items() if key not in dropped}
    kept = ("data", "evaluate_merges")
    run["training"] = {key: value for key, value in run["training"].items() if key in kept}
    return {**tables, "run": run}


def to_toml(tables: Mapping[str, Any]) -> str:
    """TOML text of nested tables of numbers, strings, booleans and lists."""
    return TOML_HEADER + "\n".join(_lines(tables, ())) + "\n"


def explicit_settings(config: Config) -> dict[str, Any]:
    """The settings that were given explicitly, without defaults."""
    return _without_none(config.model_dump(mode="json", exclude_unset=True))


def _lines(table: Mapping[str, Any], path: tuple[str, ...]) -> Iterator[str]:
    plain = {key: value for key, value in table.items() if not isinstance(value, Mapping)}
    if path and (plain or path[-1] == "lora"):  # that table counts even if it is empty
        yield f"\n[{'.'.join(path)}]"
    for key, value in plain.items():
        yield f"{key} = {toml_literal(value)}"
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from _lines(value, (*path, key))


def toml_literal(value: Any) -> str:
    """A number, string, boolean or list as TOML."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return repr(value)
    if isinstance(value, str):
        return '"' + "".join(_escape(char) for char in value) + '"'
    return "[" + ", ".join(toml_literal(item) for item in value) + "]"


def _escape(char: str) -> str:
    if char in '"\\':
        return "\\" + char
    return char if char.isprintable() else f"\\U{ord(char):08x}"


def _without_none(table: Mapping[str, Any]) -> dict[str, Any]:
    return {
        key: _without_none(value) if isinstance(value, Mapping) else value
        for key, value in table.items()
        if value is not None
    }
