"""Radial-directional averaging (RDA), the paper's merge rule (section D.2).

Learners move in nearly orthogonal directions, so the plain mean of M deltas shrinks like 1 / √M.
RDA averages the deltas' lengths (the radial part) and their directions separately. For one tensor,
with Δ_m the delta of learner m, w_m its weight, and ‖·‖ the Euclidean norm:

    RDA = ( Σ w_m ‖Δ_m‖ / Σ w_m ) · φ( Σ w_m φ(Δ_m) ),    φ(x) = x / ‖x‖

The norm of the result is thus the mean of the norms, whatever the angles between the deltas. (The
paper prints the first norm without its bars.) The norms are known from the deltas' headers, so it
takes one pass over the elements:

    R   = Σ w_m c_m ‖Δ_m‖ / Σ w_m    `mean_norm`; the clip c_m ≤ 1 shortens a delta that is too long
    s_m = f32(w_m / ‖Δ_m‖)           `directional_scales`
    D   = Σ s_m Δ_m                  the pass, which is the same weighted sum for every rule
    RDA = f32(R / ‖D‖) · D           `rescaling_factor`

f32 rounds to float32; all else here is float64. `Votes` names our departures from the paper.
`decodiloco.algorithm.radial_directional` is the same rule in three lines of PyTorch.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Sequence
from typing import Literal

from decodiloco.exact import ordered_sum, to_float32

Votes = Literal["equal", "working", "by length"]
"""How much a delta influences the direction, besides its weight.

- `equal`: the paper's rule, which averages unit vectors.
- `working`: the same, except that a delta that has hardly moved counts less.
- `by length`: a longer delta counts more, so the direction is that of the plain weighted mean.
"""

NORM_MIN = 2.0**-100  # shorter deltas count as zero: w / norm would exceed float32
# A direction shorter than this fraction of the weights is rounding error; see `rescaling_factor`.
CANCELLED_FRACTION = 2.0**-20
# A delta below this fraction of the longest has hardly moved. Its direction may be only weight
# decay, which must not count as much as a gradient.
WORKING_FRACTION = 1 / 8
# Weights below this fraction of the largest count less for the length; see `_fade_light_weights`.
LIGHT_FRACTION = 1 / 3


def scales_and_length(
    weights: Sequence[float], norms: Sequence[float], clips: Sequence[float], votes: Votes
) -> tuple[tuple[float, ...], float]:
    """The scales s_m of the direction D = Σ s_m Δ_m, and the length R of the result.

    `weights` are w_m with Σ w = 1, `norms` are ‖Δ_m‖, and `clips` are c_m.
    """
    scales = directional_scales(weights, norms)
    length = mean_norm(weights, norms, clips)
    if votes == "equal":
        return scales, length
    clipped_norms = tuple(map(operator.mul, norms, clips, strict=False))
    working_norm = WORKING_FRACTION * max(clipped_norms)
    if min(clipped_norms) < working_norm:
        working_weights = [
            weight * min(1.0, norm / working_norm)
            for weight, norm in zip(weights, clipped_norms, strict=True)
        ]
        scales = directional_scales(working_weights, norms)
        # An expert that one of n learners trains keeps 1 / √n of its delta, as it does when fused.
        length /= math.sqrt(ordered_sum(working_weights) or 1.0)
    if votes == "by length" and length >= NORM_MIN:
        length = max(length, mean_norm(_fade_light_weights(weights), norms, clips))
        # The scales of the plain mean. Dividing by the length keeps D near norm 1, which the test
        # for cancellation in `rescaling_factor` assumes.
        scales = tuple(
            to_float32(weight * (clip / length))
            for weight, clip in zip(weights, clips, strict=True)
        )
    return scales, length


def directional_scales(weights: Sequence[float], norms: Sequence[float]) -> tuple[float, ...]:
    """The scales s_m = f32(w_m / ‖Δ_m‖), which make D a sum of unit vectors; zero for norm zero."""
    return tuple(
        to_float32(weight / norm) if norm else 0.0
        for weight, norm in zip(weights, norms, strict=True)
    )


def mean_norm(weights: Sequence[float], norms: Sequence[float], clips: Sequence[float]) -> float:
    """The length R = Σ w_m c_m ‖Δ_m‖ / Σ w_m: the weighted mean of the clipped norms."""
    lengths = [w * (norm * clip) for w, norm, clip in zip(weights, norms, clips, strict=True)]
    return ordered_sum(lengths) / ordered_sum(weights)


def rescaling_factor(length: float, weights: Sequence[float], direction_norm: float) -> float:
    """The factor f32(R / ‖D‖), which rescales D to the outer gradient; zero if D has cancelled.

    The s_m are rounded to 24 bits, so below ‖D‖ = 2^-20 Σ w_m the direction is rounding error.
    """
    if direction_norm <= CANCELLED_FRACTION * ordered_sum(weights):
        return 0.0
    return to_float32(length / direction_norm)


def _fade_light_weights(weights: Sequence[float]) -> list[float]:
    """Fades out small weights: a slow learner's few steps must not shorten the others' step."""
    least = LIGHT_FRACTION * max(weights)
    return [weight * min(1.0, weight * weight / (least * least)) for weight in weights]
