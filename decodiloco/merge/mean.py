"""Weighted averaging, the rule for embeddings (paper section D.2)."""

from __future__ import annotations

from collections.abc import Sequence

from decodiloco.merge.exact import to_float32


def mean_scales(weights: Sequence[float], clips: Sequence[float]) -> tuple[float, ...]:
    """The scales s_m = f32(w_m c_m) of the merge Σ s_m Δ_m.

    `weights` are w_m, normalized to Σ w = 1; `clips` are c_m = min(1, limit / ‖Δ_m‖).
    """
    return tuple(to_float32(weight * clip) for weight, clip in zip(weights, clips, strict=True))
