"""The merge of one tensor as a function of arrays, and the weight of a delta."""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction

import numpy as np

from decodiloco.exact import Floats
from decodiloco.merge import kernel_loading, tensor_compiled, tensor_numpy
from decodiloco.merge.geometric_median import gram_matrix
from decodiloco.merge.outer import rescale
from decodiloco.merge.plan import (
    NORM_MAX,
    Clipping,
    MergePlan,
    Rule,
    SquareSums,
    compute_factor_and_norm,
    plan_merge,
)
from decodiloco.merge.tensor_buffer import ArrayBuffer, split_tiles
from decodiloco.merge.tensor_compiled import TileExecutor


def token_weight(
    tokens: int, inner_steps: int, versions_behind: int = 0, cycle_steps: int = 0
) -> Fraction:
    """The weight of a delta: w = c_tokens² / c_steps, as an exact ratio (paper section 3.2).

    It is divided by (1 + `versions_behind`)², since part of a stale delta corrects errors that are
    gone by now (polynomial staleness weights: Xie et al. 2019, "Asynchronous Federated
    Optimization").

    With `cycle_steps`, w is instead the tokens of at most so many steps. A quarter of the batch
    then has a quarter of the weight, and a long delta counts once, by its length.

    Raises ValueError unless both counts are at least 1.
    """
    if tokens < 1 or inner_steps < 1:
        raise ValueError(f"tokens and inner_steps must be >= 1, got {tokens} and {inner_steps}")
    discount = (1 + max(0, versions_behind)) ** 2
    if cycle_steps:
        return Fraction(tokens * min(inner_steps, cycle_steps), inner_steps * discount)
    return Fraction(tokens * tokens, inner_steps * discount)


def merge_tensor(
    deltas: Sequence[Floats],
    weights: Sequence[Fraction | float],
    rule: Rule = "radial",
    norm_clip: float | None = None,
) -> Floats:
    """Merge the deltas Δ_m of one tensor into its outer gradient.

    - mean: Σ w_m Δ_m / Σ w_m
    - radial: radial-directional averaging (RDA), see `decodiloco.merge.radial_directional`
    - trimmed, median: see `decodiloco.merge.tensor_numpy` and `decodiloco.merge.geometric_median`

    A single delta is returned unchanged, to the bit. A zero or cancelled direction gives zeros.

    `deltas` are float32 arrays of one shape in the order of learner ids; `weights` are >= 0 and
    need not sum to one. With `norm_clip` and three or more deltas, norms are clipped to `norm_clip`
    times their median. Raises ValueError for other dtypes, unequal shapes, or values that are not
    finite.
    """
    flat = _flatten_checked(deltas)
    exact_weights = [Fraction(weight) for weight in weights]
    if len(flat) != len(exact_weights) or min(exact_weights) < 0 or not any(exact_weights):
        raise ValueError("weights must be one per delta, >= 0 and not all zero")
    gradient = np.empty(flat[0].size, np.float32)
    # A plan needs the norms, which the syncer reads from headers. Here a first pass gives them. It
    # sums the plain mean, whose scales need no norms.
    plain = plan_merge("mean", exact_weights, [0.0] * len(flat), Clipping(None))
    sums = _sum_arrays(flat, plain, gradient)
    if not all(math.isfinite(value) and value <= NORM_MAX**2 for value in sums.delta_squares):
        raise ValueError("a delta is not finite, or its norm exceeds 2^64")
    gram = None
    if rule == "median" and len(flat) > 1:
        gram = gram_matrix([split_tiles(delta) for delta in flat], flat[0].size)
    plan = plan_merge(rule, exact_weights, sums.delta_squares, Clipping(norm_clip), gram)
    if plan.is_trimmed or plan.scales != plain.scales:
        sums = _sum_arrays(flat, plan, gradient)
    factor, _ = compute_factor_and_norm(plan, sums)
    if factor != 1.0:
        rescale(gradient, factor)
    return gradient.reshape(deltas[0].shape)


def _sum_arrays(flat: Sequence[Floats], plan: MergePlan, gradient: Floats) -> SquareSums:
    """Writes the planned sum to `gradient`, through the kernels wherever the syncer uses them."""
    streams = [split_tiles(delta) for delta in flat]
    out = ArrayBuffer(gradient)
    if plan.is_trimmed or not kernel_loading.are_ready():
        sums, _ = tensor_numpy.sum_deltas(streams, plan, out)
    else:
        sums, _ = tensor_compiled.sum_deltas(streams, plan, out, TileExecutor())
    return sums


def _flatten_checked(deltas: Sequence[Floats]) -> list[Floats]:
    """The deltas as flat arrays. Raises ValueError unless they are float32 and of one shape."""
    if not deltas:
        raise ValueError("deltas must not be empty")
    shape = deltas[0].shape
    if any(delta.dtype != np.float32 or delta.shape != shape for delta in deltas):
        raise ValueError("deltas must be float32 and of one shape")
    return [np.ascontiguousarray(delta).reshape(-1) for delta in deltas]
