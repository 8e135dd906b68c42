"""`[run.times]`: the time-outs that all processes of a run share, and the order they must keep."""

from __future__ import annotations

from pydantic import Field, model_validator

from decodiloco.config.table import ConfigTable, Positive


class TimesConfig(ConfigTable):
    """Intervals and time-outs that all processes of the run share."""

    takeover_seconds: Positive = Field(
        2.0, description="A standby takes over when it has heard no leader for this long."
    )
    heartbeat_seconds: Positive = Field(
        0.5, description="Interval between two heartbeats of a process."
    )
    lost_seconds: Positive = Field(
        10.0, description="A learner that is silent for this long is declared lost."
    )
    orphan_seconds_max: Positive = Field(
        600.0,
        description="A learner stops after this long without contact with the run. Any process "
        "stops after the store has denied it access for this long.",
    )
    fetch_seconds_max: Positive = Field(
        30.0, description="A delta that cannot be fetched for this long is excluded from its merge."
    )

    @model_validator(mode="after")
    def _check_order(self) -> TimesConfig:
        if violations := violated_constraints(self):
            raise ValueError("; ".join(violations))
        return self


SETTING_ORDER = (
    (2, "heartbeat_seconds", "takeover_seconds", "one late heartbeat must not cause a takeover"),
    (1, "takeover_seconds", "lost_seconds", "learners must not be declared lost during a takeover"),
    (
        1,
        "lost_seconds",
        "orphan_seconds_max",
        "a learner must not stop before it can be declared lost",
    ),
)
"""A config is refused if the factor times the first setting exceeds the second; and why."""


def violated_constraints(times: TimesConfig) -> list[str]:
    """One message per violated constraint between settings."""
    violations = []
    for factor, shorter, longer, why in SETTING_ORDER:
        least, seconds = factor * getattr(times, shorter), getattr(times, longer)
        if seconds < least:
            label = shorter if factor == 1 else f"{factor} x {shorter}"
            violations.append(
                f"{longer} must be at least {label}: {seconds:g} s is less than {least:g} s; {why}"
            )
    return violations
