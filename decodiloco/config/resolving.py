"""Combines a config with the settings that its run was created with.

Defaults apply when a run is created. After that, a key that the config leaves out has the opening's
value, and a key that an older opening lacks has the value that describes the older release.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import reduce
from typing import Any

from decodiloco.config.settings import Config, RunConfig
from decodiloco.config.table import STORED, setting_name
from decodiloco.errors import ConfigDiffers

RELEASED_VALUES: Mapping[str, Any] = {
    "adapt_batch_norm": False,
    "adoption.carry": False,
    "codecs.delta": "bf16",
    "codecs.fragment": "fp32",
    "divide": "steps",
    "outer.method": "nesterov",
    "retention.keep_merges": 0,
    "retention.keep_checkpoints": 0,
    "training.precision": "fp32",
    "training.reader": "bytes",
    "training.shards": 64,
}
"""What earlier releases did, for every setting whose default does something else."""

OUTER_KEYS = ("outer.method", "outer.lr", "outer.momentum")
"""The settings whose "auto" becomes a value at run creation; after that it counts as left out."""


def resolve_config(config: Config, opened: RunConfig) -> Config:
    """The config with the `[run]` of the opening. Raises ConfigDiffers if they contradict."""
    difference = first_difference(config.run, opened)
    if difference is not None:
        raise ConfigDiffers(f"run {config.run.name}: {difference}")
    return config.model_copy(update={"run": opened})


def first_difference(ours: RunConfig, opened: RunConfig) -> str | None:
    """A message about the first setting that we give and the run has otherwise, or None."""
    for key, here, there in _differences(ours, opened):
        advice = "set it back or leave it out, or create a run with another name"
        if key == "regions":
            advice = "every config of a run must list its regions"
        elif key == "retention.keep_merges":
            advice = "leave it out, and change it with `decodiloco retain --keep-merges N --apply`"
        else:
            advice += "; `decodiloco set` and `fork` change a run"
        return f"{setting_name(f'run.{key}')} is {here!r} here and {there!r} in the run; {advice}"
    return None


def stored_run_config(stored: Any) -> RunConfig:
    """The settings in an opening of any release. Raises pydantic's ValidationError."""
    if isinstance(stored, dict):
        stored = _overlay(_nested(RELEASED_VALUES), stored)
    return RunConfig.model_validate(stored, context=STORED)


def folder_differences(existing: Config, requested: Config) -> list[str]:
    """One line for each requested setting that contradicts the run.toml of a run folder.

    Of `[here]`, only the store is compared. The file does not say which release's defaults apply,
    so `RELEASED_VALUES` are left to the comparison with the opening, but for those that it names of
    codecs, adoption, outer step and precision.
    """
    named = _named_choices(existing.run)
    given = _given(existing.run)  # only the opening has what the outer step chose
    found = [
        (setting_name(f"run.{key}"), here, there)
        for key, here, there in _differences(requested.run, existing.run)
        if key not in RELEASED_VALUES or key in named
        if key in given or not key.startswith(("outer.", "merge.embedding_rule"))
    ]
    if requested.here.store != existing.here.store:
        found.insert(0, ("here.store", requested.here.store, existing.here.store))
    return [f"{key}: {there!r} in the folder, {here!r} requested" for key, here, there in found]


def differing_values(ours: RunConfig, opened: RunConfig) -> dict[str, Any]:
    """Our value of each setting that we give and the run has otherwise, by dotted key."""
    return {key: here for key, here, _ in _differences(ours, opened)}


def continued_config(existing: Config, requested: Config) -> Config:
    """The requested config, completed with the `[run]` keys of a run folder's run.toml."""
    given = flatten(existing.run.model_dump(mode="json", exclude_unset=True))
    kept = {*given} - {*RELEASED_VALUES} | _named_choices(existing.run)
    inherited = _nested({key: given[key] for key in given if key in kept})
    tables = _overlay(inherited, _nested(_given(requested.run)))
    return requested.model_copy(update={"run": RunConfig.model_validate(tables, context=STORED)})


def with_defaults(run: RunConfig, values: Mapping[str, Any]) -> RunConfig:
    """The settings with these values, by dotted key, for those that the config leaves out."""
    given = run.model_dump(mode="json", exclude_unset=True)
    return RunConfig.model_validate(_overlay(_nested(values), given))


def with_values(run: RunConfig, values: Mapping[str, Any], is_new: bool = False) -> RunConfig:
    """The settings of an open run with these values, by dotted key. Raises ValidationError.

    With `is_new`, they must also keep the limits that earlier releases did not have.
    """
    tables = _overlay(run.model_dump(mode="json"), _nested(values))
    return RunConfig.model_validate(tables, context=None if is_new else STORED)


def _named_choices(run: RunConfig) -> set[str]:
    tables = {"codecs": run.codecs, "adoption": run.adoption, "outer": run.outer}
    named = {f"{name}.{key}" for name, table in tables.items() for key in table.model_fields_set}
    return named | {f"training.{key}" for key in run.training.model_fields_set & {"precision"}}


def _differences(ours: RunConfig, theirs: RunConfig) -> list[tuple[str, Any, Any]]:
    """Key and both values of each setting that we give and that differs.

    The regions always count: a process connects to their inboxes before it reads the opening.
    """
    here = _given(ours)
    here["regions"] = list(ours.regions)
    there = flatten(theirs.model_dump(mode="json"))
    if ours.model.lora and not theirs.model.lora:
        return [("model.lora", "given", None)]
    differing = (key for key in sorted(here) if here[key] != there.get(key))
    return [(key, here[key], there.get(key)) for key in differing]


def _given(run: RunConfig) -> dict[str, Any]:
    given = flatten(run.model_dump(mode="json", exclude_unset=True))
    if run.model.lora:  # the table may be empty
        given.setdefault("model.lora.store_base", run.model.lora.store_base)
    return {key: value for key, value in given.items() if key not in OUTER_KEYS or value != "auto"}


def flatten(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """The values of nested tables by their dotted keys."""
    flat: dict[str, Any] = {}
    for key, value in table.items():
        if isinstance(value, dict):
            flat.update(flatten(value, f"{prefix}{key}."))
        else:
            flat[prefix + key] = value
    return flat


def _nested(flat: Mapping[str, Any]) -> dict[str, Any]:
    tables: dict[str, Any] = {}
    for path, value in flat.items():
        *above, key = path.split(".")
        reduce(lambda table, name: table.setdefault(name, {}), above, tables)[key] = value
    return tables


def _overlay(below: dict[str, Any], above: dict[str, Any]) -> dict[str, Any]:
    merged = {**below, **above}
    for key, table in below.items():
        if isinstance(table, dict) and isinstance(above.get(key), dict):
            merged[key] = _overlay(table, above[key])
    return merged
