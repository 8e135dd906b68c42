"""The default outer step: the isotropic one, with a momentum that warms up.

Momentum doubles the length of a steady step. A long run gains from that, but a short one at a tuned
learning rate overshoots, and most fine-tuning is such a run. So with n the inner steps that the
fragment has merged so far, μ the setting `momentum` and s `plain_scale`, a tensor takes

    μ' = k μ,    s' = 1 + k (s - 1),    k = (n - warmup_start) / (warmup_end - warmup_start) · c,

    c = 2 - ρ / RELATIVE_STEP_MAX,    ρ = ‖Δ‖ / (‖θ‖ √h),

with both factors of k clamped to [0, 1]. The outer gradient Δ of h steps is mostly noise, so ρ is
about one inner step relative to the weights θ. While that is large, momentum amplifies the noise.
All this needs neither the run's length, nor whether the model is pre-trained.
"""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import chain

from decodiloco.config.settings import WARMUP_STEP
from decodiloco.exact import Floats, tree_sum
from decodiloco.merge.outer_steps.interface import OuterStep, TensorUpdate
from decodiloco.merge.outer_steps.isotropic import ISOTROPIC, sample_of

RELATIVE_STEP_MAX = 1 / 32  # with the whole momentum; from twice that on there is none


def _apply(update: TensorUpdate) -> None:
    """Takes the isotropic step with μ' and s'."""
    settings = update.settings
    steps = update.window.steps_before
    warmed = _warmed_fraction(steps, settings["warmup_start"], settings["warmup_end"])
    weights = next(update.parameter)  # they can be read only once, so the first tile stands for all
    warmed *= _calm_fraction(update, weights)
    current = {
        "lr": settings["lr"],
        "momentum": warmed * settings["momentum"],
        "plain_scale": 1 + warmed * (settings["plain_scale"] - 1),
    }
    ISOTROPIC.apply(replace(update, settings=current, parameter=chain([weights], update.parameter)))


ISOTROPIC_WARMUP = OuterStep(
    name=WARMUP_STEP,
    apply=_apply,
    settings={**ISOTROPIC.settings, "warmup_start": 50.0, "warmup_end": 250.0},
    known_answer="0a9745ae86115f0fac0eb88bcafc83ae",
)


def _warmed_fraction(steps: int, start: float, end: float) -> float:
    """The first factor of k. The end comes first, so that this factor is 1 if `warmup_end = 0`."""
    if steps >= end:
        return 1.0
    if steps <= start:
        return 0.0
    return (steps - start) / (end - start)


def _calm_fraction(update: TensorUpdate, weights: Floats) -> float:
    """c in the formula above, from a sample of the tensor's first `weights`."""
    length = update.factor * _sampled_norm(update.delta_sum.read(0, len(weights)))
    limit = RELATIVE_STEP_MAX * _sampled_norm(weights) * math.sqrt(update.window.mean_steps)
    if length >= 2 * limit:
        return 0.0
    return min(1.0, 2 - length / limit)


def _sampled_norm(values: Floats) -> float:
    sample = sample_of(values)
    return math.sqrt(tree_sum(sample * sample))
