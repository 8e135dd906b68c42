"""Settings that change while a run goes on: their limits, and their values at a round."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import ValidationError

from decodiloco.config.loading import apply_override
from decodiloco.config.resolving import flatten, with_values
from decodiloco.config.settings import INNER_STEPS_MAX, AdaptConfig, RunConfig
from decodiloco.config.table import STORED_KEYS
from decodiloco.config.validation_messages import validation_messages
from decodiloco.errors import ConfigInvalid
from streams.events import SettingsChanged
from streams.value import Value

INNER_STEPS_GROWTH_MAX = 4
STALENESS_VERSIONS_MAX = 16
CACHED_SETTINGS_MAX = 64
OPTIONAL_KEYS = ("end.steps", "end.tokens", "retention.states_mb", "training.checkpoint_steps")

Values = tuple[tuple[str, str], ...]


class SettingsChange(Value):
    """All values that have replaced those of the opening, by dotted key, from `round` on."""

    round: int
    values: Values


Changes = tuple[SettingsChange, ...]


def with_change(changes: Changes, event: SettingsChanged, oldest_round: int) -> Changes:
    """The changes after this event, without those that end before `oldest_round`."""
    values = dict(changes[-1].values if changes else ())
    values |= {each.key: each.value for each in event.values}
    changes = (*changes, SettingsChange(event.round, tuple(sorted(values.items()))))
    begun = sum(change.round <= oldest_round for change in changes)
    return changes[max(0, begun - 1) :]


def settings_at(opened: RunConfig, changes: Changes, round_number: int) -> RunConfig:
    """The settings of a round. Raises pydantic's ValidationError for an invalid value."""
    values = values_at(changes, round_number)
    return changed_settings(opened, values) if values else opened


def values_at(changes: Changes, round_number: int) -> Values:
    """The values that replace those of the opening in a round."""
    for change in reversed(changes):
        if change.round <= round_number:
            return change.values
    return ()


def changed_settings(opened: RunConfig, values: Values) -> RunConfig:
    """`with_texts`, cached by identity: hashing a config would cost more than folding an event."""
    if (found := _changed.get((id(opened), values))) is None:
        if len(_changed) >= CACHED_SETTINGS_MAX:
            _changed.clear()
        found = _changed[id(opened), values] = opened, with_texts(opened, dict(values))
    return found[1]


_changed: dict[tuple[int, Values], tuple[RunConfig, RunConfig]] = {}  # keeps each id in use


def with_texts(run: RunConfig, texts: Mapping[str, object], is_new: bool = False) -> RunConfig:
    """`with_values`, also for values as `SettingsChanged` has them."""
    return with_values(run, {key: _value(key, text) for key, text in texts.items()}, is_new)


def with_checked_values(run: RunConfig, values: Mapping[str, object]) -> RunConfig:
    """`with_texts` for a user's values, checked like a config. Raises ConfigInvalid."""
    try:
        return with_texts(run, values, is_new=True)
    except ValidationError as error:
        messages = validation_messages(error, "run", RunConfig)
        text = "; ".join(each.removeprefix("run: ").removeprefix(": ") for each in messages)
        raise ConfigInvalid(text.replace("end.steps", "end.merges")) from None
    except TypeError:  # one key is both a value and a table
        raise ConfigInvalid(f"these keys exclude each other: {', '.join(values)}") from None


def parse_assignments(assignments: Sequence[str]) -> dict[str, Any]:
    """The values of `key=value` texts, by stored key of `[run]`. Raises ConfigInvalid."""
    tables: dict[str, Any] = {}
    for each in assignments:
        apply_override(tables, each)
    if "here" in tables:
        raise ConfigInvalid("[here] is no part of a run; each machine sets it in its own config")
    if not isinstance(tables.setdefault("run", {}), dict):
        raise ConfigInvalid("run is a table; name one of its settings, such as outer.lr=0.4")
    flat = flatten(tables)
    return {STORED_KEYS.get(key, key).removeprefix("run."): flat[key] for key in flat}


def as_text(value: object) -> str:
    """A value as `SettingsChanged` has it."""
    if isinstance(value, list | tuple):
        return f"[{','.join(map(as_text, value))}]"
    return str(value).lower() if value is None or isinstance(value, bool) else str(value)


def _value(key: str, text: object) -> object:
    """Pydantic reads numbers and booleans from text."""
    if text == "none" and key in OPTIONAL_KEYS:
        return None
    if key == "retention.pins" and isinstance(text, str):
        return text.strip("[]").replace(",", " ").split()
    return text


def with_chosen_limits(run: RunConfig) -> RunConfig:
    """The settings with all of `[run.adapt]`; a value that the config states cannot change."""
    given, staleness = run.adapt, run.merge.staleness_versions_max
    if given.staleness_versions_max is not None:
        staleness = given.staleness_versions_max
    elif "staleness_versions_max" not in run.merge.model_fields_set:
        staleness = STALENESS_VERSIONS_MAX
    limit = given.inner_steps_max or inner_steps_limit(run, "inner_steps" in run.model_fields_set)
    adapt = AdaptConfig(
        codecs=not run.codecs.model_fields_set if given.codecs is None else given.codecs,
        inner_steps_max=limit,
        staleness_versions_max=staleness,
    )
    # A limit below the default of H lowers H.
    return run.model_copy(update={"adapt": adapt, "inner_steps": min(run.inner_steps, limit)})


def inner_steps_limit(run: RunConfig, is_stated: bool) -> int:
    """The default of `adapt.inner_steps_max`.

    Under `end.merges` a larger H means more steps. A config that leaves them to the recipe has not
    counted on their number.
    """
    is_fixed = is_stated or (run.end.steps is not None and run.training.recipe == "none")
    return min(INNER_STEPS_MAX, run.inner_steps * (1 if is_fixed else INNER_STEPS_GROWTH_MAX))


def allowed_codecs(opened: RunConfig, codec: str) -> tuple[str, ...]:
    """The codecs that a direction which began with `codec` may have, the most exact first."""
    return (codec, "q2") if codec == "q4" and opened.adapt.codecs else (codec,)


def staleness_limit(run: RunConfig, delay_seconds: float, cycle_seconds: float) -> int:
    """How many versions an offer's base may be behind.

    `delay_seconds` is the learner's time for a download, a step and an upload, and a fragment gets
    a version each `cycle_seconds`. The times count twice: a download ends before the next one
    begins, and the averages lag behind a connection that slows down.
    """
    usual = run.merge.staleness_versions_max
    extra = (run.adapt.staleness_versions_max or 0) - usual
    if extra <= 0 or not cycle_seconds > 0.0:
        return usual
    return usual + round(min(float(extra), 2 * delay_seconds / cycle_seconds))
