"""What the tables of a config have in common: the base class and the number types."""

from __future__ import annotations

from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationInfo

Positive = Annotated[float, Field(gt=0, allow_inf_nan=False)]
Share = Annotated[float, Field(ge=0, le=1)]
WholePositive = Annotated[int, Field(ge=1, le=2**53)]

FLOAT32_MAX = 3.4e38
STORED = "stored"
"""The validation context for the settings of a run that is open already."""

STORED_KEYS = {"run.end.merges": "run.end.steps"}
"""Settings whose released name differs. Openings and `--json` keep it; configs may use either."""


def setting_name(key: str) -> str:
    """The name that users read for a stored dotted key."""
    return next((name for name, stored in STORED_KEYS.items() if stored == key), key)


class ConfigTable(BaseModel):
    """A table of the config: frozen; unknown keys are refused."""

    model_config = ConfigDict(frozen=True, extra="forbid")


def new_runs_at_most(limit: float) -> AfterValidator:
    """An upper limit that does not apply to openings, as earlier releases did not have it."""

    def check(value: float, info: ValidationInfo) -> float:
        if info.context != STORED and not value <= limit:
            raise ValueError(f"{value} should be between 0 and {limit}")
        return value

    return AfterValidator(check)
