"""Reference versions of the outlier gates and the robust merge rules, in float64.

They are independent of `decodiloco.merge`; directions are compared among three deltas or more.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np
import numpy.typing as npt

from decodiloco.config import GatesConfig
from replay.invariants.clipping import (
    COHORT_MIN,
    NORM_MIN,
    Deltas,
    ReferenceWindow,
    positive_median,
)
from streams.event_parts import LeftOut

TOLERANCE = 1e-3  # absolute for cosines, relative for norms: closer to a limit is rounding

Float64s = npt.NDArray[np.float64]


def _vectors(deltas: Deltas) -> list[Float64s]:
    return [
        np.concatenate([delta[name].reshape(-1) for name in sorted(delta)]).astype(np.float64)
        for delta in deltas
    ]


def find_outlier(window: ReferenceWindow, gates: GatesConfig, left_out: Sequence[LeftOut]) -> str:
    """Returns why one of these merged deltas should have been left out, or "".

    Under rules 1 fewer than three deltas are not checked.
    """
    deltas = window.deltas
    if window.rules == 1 and len(deltas) < COHORT_MIN:
        return ""
    if gates.norm_extreme != "none":
        for index, norm in enumerate(window.norms):
            middle = window.reference(index)
            if middle and norm > gates.norm_extreme * middle * (1 + TOLERANCE):
                return f"merges a delta of norm {norm:.3g} per step; the median is {middle:.3g}"
    if positive_median(list(window.working.values())) < 0.05 * window.history.peak * (
        1 + TOLERANCE
    ):
        return ""
    least = positive_median(list(window.working.values())) / 8 or math.inf
    judged = (at for at, norm in enumerate(window.norms) if at in window.working or norm > least)
    vectors = _vectors([deltas[at] for at in judged])
    norms = [float(np.linalg.norm(vector)) for vector in vectors]
    removed = sum(each.reason.startswith(("direction", "extreme norm")) for each in left_out)
    if gates.direction == "none" or removed + 1 > (len(deltas) + removed - 1) // 2:
        return ""
    pairs = zip(vectors, norms, strict=True)
    units = [vector / norm for vector, norm in pairs if norm >= NORM_MIN]
    is_only_doubted = window.rules >= 4 and all(each.ndim < 2 for each in deltas[0].values())
    if len(units) < COHORT_MIN or is_only_doubted:
        return ""
    cosines = np.array([[unit @ other for other in units] for unit in units])
    agreement_min = max(0.1, 4.0 / math.sqrt(vectors[0].size)) + TOLERANCE
    gap = 0.4 + 8.0 / math.sqrt(vectors[0].size) if window.rules >= 4 else 0.0
    for index in range(len(units)):
        others = np.delete(np.delete(cosines, index, 0), index, 1)
        rest = float(np.mean(others[np.triu_indices(len(others), 1)]))
        own = float(np.mean(np.delete(cosines[index], index)))
        if rest >= agreement_min and own < min(rest - gap, -gates.direction * rest) - TOLERANCE:
            return f"merges a delta of mean cosine {own:.3f} to the others, which have {rest:.3f}"
    return ""


def fades_min(deltas: Deltas) -> Float64s:
    """The share of its weight that each delta keeps, however much a tensor of it is clipped."""
    lengths = np.array([np.linalg.norm(vector) for vector in _vectors(deltas)])
    far = 8 * np.quantile(lengths[lengths > 0], 0.5, method="lower") if lengths.any() else 1.0
    return np.asarray(far / np.maximum(far, lengths))


def trimmed_mean(deltas: Sequence[Float64s], shares: Sequence[float]) -> Float64s:
    """The weighted mean per element, without the (n + 1) // 4 smallest and largest values."""
    table = np.stack(deltas)
    order = np.argsort(table, axis=0, kind="stable")
    cut = (len(deltas) + 1) // 4
    kept = slice(cut, len(deltas) - cut)
    values = np.take_along_axis(table, order, axis=0)[kept]
    weights = np.array(shares)[order][kept]
    mean: Float64s = (weights * values).sum(axis=0) / weights.sum(axis=0)
    return mean


def geometric_median(deltas: Sequence[Float64s], shares: Sequence[float]) -> Float64s:
    """The geometric median by 32 steps of Weiszfeld's algorithm."""
    distance_min = 2.0**-20 * max(float(np.linalg.norm(delta)) for delta in deltas)
    middle: Float64s = np.sum([w * delta for w, delta in zip(shares, deltas, strict=True)], axis=0)
    for _ in range(32 if distance_min > 0.0 else 0):
        weights = [
            w / max(float(np.linalg.norm(delta - middle)), distance_min)
            for w, delta in zip(shares, deltas, strict=True)
        ]
        middle = np.sum([w * delta for w, delta in zip(weights, deltas, strict=True)], axis=0)
        middle = middle / sum(weights)
    return middle


ROBUST_RULES: dict[str, Callable[[Sequence[Float64s], Sequence[float]], Float64s]] = {
    "trimmed": trimmed_mean,
    "median": geometric_median,
}
