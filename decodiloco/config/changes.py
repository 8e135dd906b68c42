"""Settings that change while a run goes on: their limits, and their values at a round."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

from decodiloco.config.resolving import with_values
from decodiloco.config.settings import INNER_STEPS_MAX, AdaptConfig, RunConfig
from streams.events import SettingsChanged

INNER_STEPS_GROWTH_MAX = 4
STALENESS_VERSIONS_MAX = 16

Values = tuple[tuple[str, str], ...]


@dataclass(frozen=True)
class SettingsChange:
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
    for change in reversed(changes):
        if change.round <= round_number:
            return _changed(opened, change.values)
    return opened


@lru_cache(16)
def _changed(opened: RunConfig, values: Values) -> RunConfig:
    return with_values(opened, dict(values))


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
    """The default of `adapt.inner_steps_max`."""
    is_fixed = is_stated or run.end.steps is not None
    return min(INNER_STEPS_MAX, run.inner_steps * (1 if is_fixed else INNER_STEPS_GROWTH_MAX))


def allowed_codecs(opened: RunConfig, codec: str) -> tuple[str, ...]:
    """The codecs that a direction which began with `codec` may have, the most exact first."""
    return (codec, "q2") if codec == "q4" and opened.adapt.codecs else (codec,)


def staleness_limit(run: RunConfig, delay_seconds: float, cycle_seconds: float) -> int:
    """How many versions an offer's base may be behind.

    `delay_seconds` is the learner's time for a download, a step and an upload, and a fragment gets
    a version each `cycle_seconds`. The times count twice: a download ends before the next one
    begins, and the averages lag behind a line that slows down.
    """
    usual = run.merge.staleness_versions_max
    extra = (run.adapt.staleness_versions_max or 0) - usual
    if extra <= 0 or not cycle_seconds > 0.0:
        return usual
    return usual + round(min(float(extra), 2 * delay_seconds / cycle_seconds))
