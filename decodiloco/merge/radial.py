"""Radial-directional averaging (paper section D.2).

    Merge = ( Σ w_m ‖Δ_m‖ / Σ w_m ) · φ( Σ w_m φ(Δ_m) ),  φ(x) = x / ‖x‖

The norm of the result is the mean of the norms, whatever the angles between the deltas; that of a
plain mean shrinks with the angles. (The paper prints the first norm without its bars.)
"""

from __future__ import annotations

from collections.abc import Sequence

from decodiloco.merge.exact import ordered_sum, to_float32

CANCELLED_SHARE = 2.0**-20


def directional_scales(weights: Sequence[float], norms: Sequence[float]) -> tuple[float, ...]:
    """The scales s_m = f32(w_m / ‖Δ_m‖) of the direction D = Σ s_m Δ_m; zero for norm zero."""
    return tuple(
        to_float32(weight / norm) if norm else 0.0
        for weight, norm in zip(weights, norms, strict=True)
    )


def mean_norm(weights: Sequence[float], norms: Sequence[float], clips: Sequence[float]) -> float:
    """Σ w_m c_m ‖Δ_m‖ / Σ w_m in float64: clips shorten a delta and leave its direction alone."""
    lengths = [w * (norm * clip) for w, norm, clip in zip(weights, norms, clips, strict=True)]
    return ordered_sum(lengths) / ordered_sum(weights)


def radial_factor(radial: float, weights: Sequence[float], direction_norm: float) -> float:
    """f32(radial / ‖D‖), which rescales D to the outer gradient; zero if D has cancelled.

    The s_m are rounded to 24 bits, so below ‖D‖ = 2^-20 Σ w_m the direction is rounding error.
    """
    if direction_norm <= CANCELLED_SHARE * ordered_sum(weights):
        return 0.0
    return to_float32(radial / direction_norm)
