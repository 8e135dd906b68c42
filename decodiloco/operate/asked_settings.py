"""What `set` and `fork --set` share: how they read a user's values, and report the change."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from decodiloco.config import RetentionConfig, RunConfig
from decodiloco.config.changes import as_text, with_checked_values
from decodiloco.config.resolving import OUTER_KEYS, flatten
from decodiloco.config.table import setting_name
from decodiloco.health.budget import StoreBudget
from decodiloco.merge.outer_steps.registry import with_chosen_outer
from decodiloco.protocol.state import RunState
from decodiloco.protocol.steering import (
    BUDGET,
    CHANGEABLE_KEYS,
    KEEP_MERGES,
    RAMP_PREFIX,
    STATES_MB,
    check_forkable,
)

ChangedValues = dict[str, tuple[Any, Any]]


def asked_values(run: RunConfig, values: Mapping[str, Any]) -> dict[str, Any]:
    """Those that a live run can take become the texts of a `SettingsChanged`, `auto` a number.

    Raises AskedWrongly for an unknown key, and for one that no run can change.
    """
    known = flatten(run.model_dump())
    with_checked_values(run, {key: values[key] for key in values if key not in known})
    check_forkable(values)
    asked = {key: as_text(each) if key in CHANGEABLE_KEYS else each for key, each in values.items()}
    outer = {key: asked[key] for key in OUTER_KEYS if key in asked}
    chosen = flatten(with_chosen_outer(with_checked_values(run, outer)).model_dump())
    return asked | {key: as_text(chosen[key]) for key in outer if outer[key] == "auto"}


def with_budget_values(state: RunState, values: Mapping[str, Any]) -> dict[str, Any]:
    """With the `keep_merges` and `states_mb` that a budget leaves, unless `values` have them."""
    if BUDGET not in values:
        return dict(values)
    run = with_checked_values(state.config, values)
    names = [key.removeprefix("retention.") for key in values if key.startswith("retention.")]
    given = run.retention.model_dump(include={*names, "pins"})
    # It stays; but left out beside `keep_merges = 0`, it is 2 once old merges are deleted.
    kept = RetentionConfig(keep_checkpoints=state.config.retention.keep_checkpoints)
    given.setdefault("keep_checkpoints", kept.checkpoints_kept)
    fitted = StoreBudget.of(run, state.layout, len(state.learners)).fitted(RetentionConfig(**given))
    chosen = {KEEP_MERGES: fitted.keep_merges, STATES_MB: fitted.states_mb}
    return {key: as_text(each) for key, each in chosen.items()} | dict(values)


def changed_values(before: RunConfig, after: RunConfig, keys: Iterable[str]) -> ChangedValues:
    """The old and the new value of these settings, by the names that a user writes."""
    old, new = flatten(before.model_dump()), flatten(after.model_dump())
    shown = (key for key in sorted(keys) if not key.startswith(RAMP_PREFIX))
    return {setting_name(f"run.{key}")[4:]: (old.get(key), new.get(key)) for key in shown}


def change_lines(values: ChangedValues) -> Iterator[str]:
    return (f"  {key}: {as_text(old)} -> {as_text(new)}" for key, (old, new) in values.items())
