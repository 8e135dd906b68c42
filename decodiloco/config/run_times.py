"""`[run.times]`: the time-outs that all processes of a run share, and the order they must keep."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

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
        description="A learner that hears nothing of the run for this long stops. So does a "
        "process that the store denies access for this long.",
    )
    fetch_seconds_max: Positive = Field(
        30.0, description="A delta that cannot be fetched for this long is left out of its merge."
    )

    @model_validator(mode="after")
    def _check_order(self) -> TimesConfig:
        if violations := violated_constraints(self):
            raise ValueError("; ".join(violations))
        return self


@dataclass(frozen=True, slots=True)
class ConstraintSide:
    """One side of a constraint: its name in messages, and its value in seconds."""

    name: str
    seconds: Callable[[TimesConfig], float]


@dataclass(frozen=True, slots=True)
class TimeConstraint:
    """`shorter` must not exceed `longer`."""

    shorter: ConstraintSide
    longer: ConstraintSide
    why: str

    def violation(self, times: TimesConfig) -> str | None:
        """The violated rule with both values, or None."""
        shorter, longer = self.shorter.seconds(times), self.longer.seconds(times)
        if shorter <= longer:
            return None
        return (
            f"{self.longer.name} must be at least {self.shorter.name}: {longer:g} s is less than "
            f"{shorter:g} s; {self.why}"
        )


def setting(name: str, factor: int = 1) -> ConstraintSide:
    """A setting of `[run.times]`, times `factor`."""
    label = name if factor == 1 else f"{factor} x {name}"
    return ConstraintSide(label, lambda times: factor * float(getattr(times, name)))


SETTING_CONSTRAINTS = (
    TimeConstraint(
        setting("heartbeat_seconds", factor=2),
        setting("takeover_seconds"),
        "one late heartbeat must not cause a takeover",
    ),
    TimeConstraint(
        setting("takeover_seconds"),
        setting("lost_seconds"),
        "learners must not be declared lost during a takeover",
    ),
    TimeConstraint(
        setting("lost_seconds"),
        setting("orphan_seconds_max"),
        "a learner must not stop before it can be declared lost",
    ),
)
"""Between settings: a config that violates one is refused."""


def violated_constraints(times: TimesConfig) -> list[str]:
    """One message per violated constraint between settings."""
    found = (constraint.violation(times) for constraint in SETTING_CONSTRAINTS)
    return [violation for violation in found if violation is not None]
