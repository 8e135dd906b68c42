"""The paper's outer step: SGD with Nesterov momentum, as `decodiloco.merge.outer` defines it.

`step_by_work` is Nesterov's step for a window that holds only a part of the usual work. With the
participation a and the work w of the window, w at most 1:

    g  = √min(1, 1.25 a, 1.25 w) Δ
    b' = (1 - w (1 - μ)) b + g
    θ' = θ - η ((1 + μ) g + w μ² b)

For a = w = 1 this is the usual step. Deltas are mostly noise, so the radial rule gives each of n a
factor of about 1 / √n; √a keeps that nearly the same whoever else came. The momentum is spent by
work, not by merges, so that every g moves the model by η g / (1 - μ) in the end.
"""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from decodiloco.exact import to_float32
from decodiloco.merge import tensor_compiled, tensor_numpy
from decodiloco.merge.outer_steps.interface import MOMENTUM, MergeWindow, OuterStep, TensorUpdate

WORK_TOLERANCE = 1.25  # within this factor a window counts as usual, as after a short pause
# `step_by_work` scales the momentum by about the inverse of `spent`, which must fit into float32.
SPENT_MIN = 2.0**-40


def _apply(update: TensorUpdate) -> None:
    """Takes the plain Nesterov step, in compiled code if that is loaded."""
    before = update.parameter, update.state[MOMENTUM]
    buffers = update.new_parameter, update.delta_sum
    rates = update.settings["lr"], update.settings["momentum"]
    if update.has_kernels:
        tensor_compiled.apply_outer_step(*before, buffers, update.factor, rates, update.executor)
    else:
        tensor_numpy.apply_outer_step(*before, buffers, update.factor, rates)


NESTEROV = OuterStep(
    name="nesterov",
    apply=_apply,
    settings={"lr": 0.7, "momentum": 0.5},
    known_answer="6a225b2851a37a8a5b01ca1257c58064",
)


def gradient_scale(window: MergeWindow) -> float:
    """The factor g / Δ of the formula above."""
    return math.sqrt(min(1.0, WORK_TOLERANCE * min(window.attendance, window.work)))


def step_by_work(update: TensorUpdate) -> None:
    """Takes the step of the formula above, with the kernels of the plain Nesterov step."""
    window = update.window
    momentum = update.state[MOMENTUM]
    lr = update.settings["lr"] * window.cooldown
    mu = update.settings["momentum"]
    kept = 1 - window.work * (1 - mu)
    spent = max(SPENT_MIN, window.work * mu * mu)
    is_partial = window.work < 1 and kept > spent
    # The plain step with momentum `ahead`, on `multiple` times b, keeps `kept` of b and moves the
    # parameters by η `spent` b. So a partial window needs no kernel of its own.
    if is_partial and momentum is not None:
        ahead = spent / (kept * (1 + mu) - spent)
        lr = lr * (1 + mu) / (1 + ahead)
        mu = ahead
        multiple = np.float32(kept / ahead)
        momentum = (multiple * tile for tile in momentum)
    factor = to_float32(update.factor * gradient_scale(window))
    settings = {"lr": lr, "momentum": mu}
    NESTEROV.apply(replace(update, settings=settings, state={MOMENTUM: momentum}, factor=factor))
