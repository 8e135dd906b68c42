"""The default outer step: the isotropic one, with a momentum that warms up.

Momentum doubles the length of a steady step. A long run gains from that, but a short one at a tuned
learning rate overshoots, and most fine-tuning is such a run. So with n the inner steps that the
fragment has merged so far, μ the setting `momentum` and s `plain_scale`, the step takes

    μ' = k μ,    s' = 1 + k (s - 1),    k = (n - warmup_start) / (warmup_end - warmup_start),

with k clamped to [0, 1]. That needs neither the run's length, nor whether the model is pre-trained.
"""

from __future__ import annotations

from dataclasses import replace

from decodiloco.config.settings import WARMUP_STEP
from decodiloco.merge.outer_steps.interface import OuterStep, TensorUpdate
from decodiloco.merge.outer_steps.isotropic import ISOTROPIC


def _apply(update: TensorUpdate) -> None:
    """Takes the isotropic step with μ' and s'."""
    settings = update.settings
    steps = update.window.steps_before
    warmed = _warmed_fraction(steps, settings["warmup_start"], settings["warmup_end"])
    current = {
        "lr": settings["lr"],
        "momentum": warmed * settings["momentum"],
        "plain_scale": 1 + warmed * (settings["plain_scale"] - 1),
    }
    ISOTROPIC.apply(replace(update, settings=current))


ISOTROPIC_WARMUP = OuterStep(
    name=WARMUP_STEP,
    apply=_apply,
    settings={**ISOTROPIC.settings, "warmup_start": 150.0, "warmup_end": 450.0},
    known_answer="dcfc11f7c0b71838236a4f03790fa686",
)


def _warmed_fraction(steps: int, start: float, end: float) -> float:
    """k in the formula above. The end comes first, so that `warmup_end = 0` means no warm-up."""
    if steps >= end:
        return 1.0
    if steps <= start:
        return 0.0
    return (steps - start) / (end - start)
