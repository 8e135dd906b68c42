"""Isotropic merging (IsoLoCo, arXiv 2607.03011): Nesterov on matrices with a flattened spectrum.

A few steep directions dominate a delta. Momentum overshoots in those, while all others need more of
it. So each range of rows X of a hidden matrix's outer gradient becomes w(G) X, where G is X Xᵀ over
its mean eigenvalue, and

    w(λ) = p f(λ) / max(1, ‖f(G) X‖ / ‖X‖) + (1 - p) s,    f(λ) = λ² / (λ + ε)³ + t.

The singular values √λ f(λ) are nearly level from λ = ε on. Unlike 1 / √λ, f falls below ε, where
the quantization noise is, and needs one inverse in place of an iteration. t rises while the
gradient keeps its direction, since nothing overshoots then. p is 0 if a gap separates a low rank
from the noise, and otherwise warms up to 1. s is the setting `plain_scale`, which also multiplies
all other tensors.

After an outage, deltas hold so many steps that extrapolating them would overshoot. So if a window
has k > 1.25 times the usual work, only the fraction √(1.25 / k) is treated like this, and the rest
is averaged. docs/explanation/outer-step.md explains the constants.

`exact_matrices` makes the products independent of the machine.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, pairwise

import numpy as np

from decodiloco.exact import BLOCK_ELEMENTS, Doubles, Floats, to_float32, tree_sum
from decodiloco.merge.outer_steps.exact_matrices import (
    CompiledRoundedMatrix,
    RoundedMatrix,
    dot,
    inverse,
    product,
    to_integers,
)
from decodiloco.merge.outer_steps.interface import MOMENTUM, OuterStep, TensorUpdate
from decodiloco.merge.outer_steps.nesterov import WORK_TOLERANCE, gradient_scale, step_by_work

# ε is about the size of the eigenvalues of q4's quantization error, which must not be amplified.
EPSILON = 1 / 64
# t = FLOOR / √rows. The largest possible singular value is √rows, and is reduced to about FLOOR.
FLOOR = 1.6
# t rises once the cosine of gradient and momentum exceeds COSINE_MIN. That indicates a low inner
# learning rate, at which the steep directions are useful; at a well-tuned one it is below 0.1.
COSINE_MIN = 0.25
FLOOR_PER_COSINE = 3.0
# p is scaled by 1 - 16 / (rows · version), since LoRA's thin factors overshoot if flattened early.
WARMUP_ROWS = 16
# Below this `band` a strip has a low rank, and flattening would only amplify noise. With q4, a
# matrix of a quarter of the full rank has about 0.1, and a real delta about 0.5.
LOW_RANK_BAND = 1 / 8
AVERAGED_SCALE = 0.5  # times η (1 + μ) this is about 1: the model moves to the learners' mean

# A matrix is flattened in strips of 64 to 127 rows. More rows would flatten more directions
# together, but the cost per element grows with them, and WEIGHT_BITS allows at most 128.
STRIP_ROWS = 64
# A matrix of few columns, such as LoRA's B, has a small Gram matrix, so its strips can be taller.
NARROW_ROWS = 4096
COLUMNS_MAX = 2**16  # wider matrices are not flattened: a strip this wide takes up to 170 MB
# A tensor with three axes holds stacked experts, unless its last axis is shorter than this. Then it
# is a convolution's kernel.
STACKED_COLUMNS_MIN = 32
STRIP_BITS = 18  # a sum of 2^17 products of two such integers is exact
WEIGHT_BITS = 28  # a sum of 2^7 products of such a weight and a strip's integer is exact


@dataclass(frozen=True, slots=True)
class Flattening:
    """What the strips of one matrix have in common."""

    version: int
    cosine: float  # of gradient and momentum
    plain_scale: float  # s in the formula above
    has_kernels: bool
    stepped: float = 1.0  # the result is (stepped w(G) + averaged) X
    averaged: float = 0.0


def _apply(update: TensorUpdate) -> None:
    """Flattens the outer gradient of a hidden matrix, or scales any other; then takes the step."""
    stacked, rows, columns = as_matrices(update.tensor.shape)
    scale = update.settings["plain_scale"]
    stepped = math.sqrt(min(1.0, WORK_TOLERANCE / update.window.work))
    averaged = (1 - stepped) * AVERAGED_SCALE * update.mean_share
    # The mean is over all learners, since the absent ones will bring the same progress again.
    averaged *= update.window.attendance / gradient_scale(update.window)
    is_matrix = rows > 1 and columns > 1
    if update.tensor.is_hidden and is_matrix and columns <= COLUMNS_MAX:
        cosine = 0.0
        momentum = update.state[MOMENTUM]
        if momentum is not None:
            tile = next(momentum)  # it can be read only once, so the first tile stands for all
            update = replace(update, state={MOMENTUM: chain([tile], momentum)})
            cosine = _sampled_cosine(update.delta_sum.read(0, len(tile)), tile, update.has_kernels)
        flattening = Flattening(
            update.window.version, cosine, scale, update.has_kernels, stepped, averaged
        )
        for first, stop in _strips(stacked, rows, columns):
            update.executor.submit(partial(_flatten_rows, update, first, stop, columns, flattening))
        update.executor.wait()
    else:
        update = replace(update, factor=to_float32(update.factor * (stepped * scale + averaged)))
    step_by_work(update)


ISOTROPIC = OuterStep(
    name="isotropic",
    apply=_apply,
    settings={"lr": 1.25, "momentum": 0.5, "plain_scale": 0.6},
    known_answer="9bc9b2c6f836a542566ef11549dd42b3",
)


def flatten_spectrum(strip: Floats, flattening: Flattening) -> None:
    """Replaces X by w(G) X. Rows and columns of zeros stay zeros."""
    if strip.shape[0] > strip.shape[1]:
        strip = strip.T  # the same function of X, from the smaller Gram matrix
    assert strip.shape[0] <= 2**7 and strip.shape[1] <= 2**17
    rounding = CompiledRoundedMatrix if flattening.has_kernels else RoundedMatrix
    rounded = rounding(strip, STRIP_BITS)
    gram = rounded.gram()
    mean = tree_sum(gram.diagonal()) / len(gram)
    if mean:  # a strip of zeros stays as it is
        weights = _weights(gram / mean, flattening)
        weights, weight_unit = to_integers(weights, WEIGHT_BITS)
        weights *= rounded.unit * weight_unit  # the units are powers of two
        rounded.multiply(weights)


def _weights(gram: Doubles, flattening: Flattening) -> Doubles:
    """The matrix stepped · w(G) + averaged, for G = `gram`; p is `flattened_fraction`."""
    has_kernels = flattening.has_kernels
    identity = np.eye(len(gram))
    resolvent = inverse(gram + EPSILON * identity, has_kernels)
    passed = identity - EPSILON * resolvent  # λ / (λ + ε); its powers follow
    squared = product(passed, passed, has_kernels)
    falling = product(squared, resolvent, has_kernels)  # f(λ) - t
    cubed = squared - EPSILON * falling
    sixth = product(cubed, cubed, has_kernels)
    # λ¹⁴ / (λ + ε)¹⁵ peaks between the quantization noise and the mean, where a low rank has
    # nothing.
    band = _mean_of_product(product(sixth, falling, has_kernels), sixth, has_kernels)
    flattened_fraction = min(1.0, max(0.0, band / LOW_RANK_BAND - 1))
    flattened_fraction *= max(0.0, 1 - WARMUP_ROWS / (len(gram) * flattening.version))
    floor = FLOOR / math.sqrt(len(gram)) + FLOOR_PER_COSINE * max(
        0.0, flattening.cosine - COSINE_MIN
    )
    flat = falling + floor * identity
    growth = math.sqrt(_mean_of_product(cubed + floor * gram, flat, has_kernels))
    plain = (
        flattening.stepped * (1 - flattened_fraction) * flattening.plain_scale + flattening.averaged
    )
    return flat * (flattening.stepped * flattened_fraction / max(1.0, growth)) + identity * plain


def _mean_of_product(left: Doubles, right: Doubles, has_kernels: bool) -> float:
    """The mean eigenvalue of the product of two symmetric matrices."""
    return dot(left, right, has_kernels) / len(left)


def sample_of(values: Floats) -> Doubles:
    """About one block of evenly spaced elements."""
    stride = len(values) // BLOCK_ELEMENTS | 1  # odd, to meet every column of a power of two
    return values[::stride].astype(np.float64)


def _sampled_cosine(first: Floats, second: Floats, has_kernels: bool) -> float:
    """The cosine of two vectors, estimated from a sample."""
    left, right = sample_of(first), sample_of(second)
    norms = math.sqrt(dot(left, left, has_kernels) * dot(right, right, has_kernels))
    return dot(left, right, has_kernels) / norms if norms else 0.0


def _flatten_rows(
    update: TensorUpdate, first: int, stop: int, columns: int, flattening: Flattening
) -> None:
    """Flattens the strip of rows [first, stop) of the summed deltas, in place."""
    flat = update.delta_sum.read(first * columns, stop * columns)
    flatten_spectrum(flat.reshape(-1, columns), flattening)
    update.delta_sum.commit(first * columns, flat)


def as_matrices(shape: tuple[int, ...]) -> tuple[int, int, int]:
    """A tensor's shape as a stack of matrices: count, rows and columns.

    Each expert is a matrix; each output of a convolution is a row.
    """
    if len(shape) == 3 and shape[2] >= STACKED_COLUMNS_MIN:
        return shape
    return 1, math.prod(shape[:1]), math.prod(shape[1:])


def _strips(stacked: int, rows: int, columns: int) -> Iterator[tuple[int, int]]:
    """First and stop row of each strip; they are about equal, and none spans two matrices."""
    # The Gram matrix of few columns is small however many rows they have.
    count = max(1, rows // (STRIP_ROWS if columns >= 2 * STRIP_ROWS else NARROW_ROWS))
    return pairwise(index * rows // count for index in range(stacked * count + 1))
