"""Reference versions of the outlier gates and the robust merge rules, in float64.

They are independent of `decodiloco.merge`; directions are compared among three deltas or more.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from statistics import median

import numpy as np
import numpy.typing as npt

from decodiloco.config import GatesConfig
from streams.event_parts import LeftOut

TOLERANCE = 1e-3  # absolute for cosines, relative for norms: closer to a limit is rounding
COHORT_MIN = 3
DIRECTED_NORM_MIN = 2.0**-100  # a shorter delta has no direction

Float64s = npt.NDArray[np.float64]

Tensors = dict[str, npt.NDArray[np.float32]]
Deltas = Sequence[Tensors]


@dataclass(slots=True)
class NormHistory:
    """A fragment's median norms per step in its last eight versions, and their peak (rules 2)."""

    medians: list[float] = field(default_factory=list)
    peak: float = 0.0

    def add_merge(
        self, deltas: Deltas, steps: Sequence[int], bound: float, parameters: Tensors
    ) -> list[float]:
        """Records a merge. Returns the factors that clip one or two early deltas; otherwise 1."""
        norms = _step_norms(deltas, steps)
        clips, (before,) = [1.0] * len(norms), _vectors([parameters])
        scale = math.sqrt(max(float(before @ before), before.size))
        if len(norms) < COHORT_MIN and len(self.medians) < 8:
            for index, norm in enumerate(norms):
                usual = 5 * self._alone(steps[index])
                if len(norms) == 2 and all(norms):
                    other = norms[1 - index] * max(steps) / steps[index]
                    usual = max(other, positive_median(self.medians))
                elif norm * steps[index] > math.sqrt(before.size):
                    usual = min(usual or math.inf, scale / steps[index])
                clips[index] = min(1.0, bound * usual / norm) if usual and norm else 1.0
        newest = positive_median([clip * norm for clip, norm in zip(clips, norms, strict=True)])
        self.medians = [*self.medians[-7:], newest]
        if len(self.medians) >= COHORT_MIN:
            self.peak = max(self.peak, positive_median(self.medians))
        return clips

    def reference(self, norms: Sequence[float], steps: Sequence[int], index: int) -> float:
        """The norm per step that one delta of a window is compared with; 0 if there is none."""
        if len(norms) >= COHORT_MIN:
            usual = positive_median(norms)
        elif len(norms) == 2 and all(norms):
            usual = max(norms[1 - index] * steps[index] / min(steps), positive_median(self.medians))
        else:
            usual = self._alone(steps[index])
        return max(usual, self.peak / 10)

    def usual_norm(self, deltas: Deltas, steps: Sequence[int]) -> float:
        """Of a whole delta: the lowest reference, for the median number of steps."""
        norms = _step_norms(deltas, steps)
        return median(steps) * min(self.reference(norms, steps, at) for at in range(len(norms)))

    def _alone(self, steps: int) -> float:
        return positive_median(self.medians) * (max(1, steps / 10) if len(self.medians) == 1 else 1)


def positive_median(values: Sequence[float]) -> float:
    """The median of the values above zero; 0 if there are none."""
    counted = [value for value in values if value > 0.0]
    return median(counted) if counted else 0.0


def _vectors(deltas: Deltas) -> list[Float64s]:
    return [
        np.concatenate([delta[name].reshape(-1) for name in sorted(delta)]).astype(np.float64)
        for delta in deltas
    ]


def _step_norms(deltas: Deltas, steps: Sequence[int]) -> list[float]:
    pairs = zip(_vectors(deltas), steps, strict=True)
    return [float(np.linalg.norm(vector)) / count for vector, count in pairs]


def find_outlier(
    deltas: Deltas,
    steps: Sequence[int],
    gates: GatesConfig,
    left_out: Sequence[LeftOut],
    history: NormHistory | None = None,
) -> str:
    """Returns why one of these merged deltas should have been left out, or "".

    Under rules 1 there is no `history`, and fewer than three deltas are not checked.
    """
    if history is None and len(deltas) < COHORT_MIN:
        return ""
    history, per_step = history or NormHistory(), _step_norms(deltas, steps)
    if gates.norm_extreme != "none":
        for index, norm in enumerate(per_step):
            middle = history.reference(per_step, steps, index)
            if middle and norm > gates.norm_extreme * middle * (1 + TOLERANCE):
                return f"merges a delta of norm {norm:.3g} per step; the median is {middle:.3g}"
    if positive_median(per_step) < 0.05 * history.peak * (1 + TOLERANCE):
        return ""
    vectors = _vectors(deltas)
    norms = [float(np.linalg.norm(vector)) for vector in vectors]
    removed = sum(each.reason.startswith(("direction", "extreme norm")) for each in left_out)
    if gates.direction == "none" or removed + 1 > (len(deltas) + removed - 1) // 2:
        return ""
    pairs = zip(vectors, norms, strict=True)
    units = [vector / norm for vector, norm in pairs if norm >= DIRECTED_NORM_MIN]
    if len(units) < COHORT_MIN:
        return ""
    cosines = np.array([[unit @ other for other in units] for unit in units])
    agreement_min = max(0.1, 4.0 / math.sqrt(vectors[0].size)) + TOLERANCE
    for index in range(len(units)):
        others = np.delete(np.delete(cosines, index, 0), index, 1)
        rest = float(np.mean(others[np.triu_indices(len(others), 1)]))
        own = float(np.mean(np.delete(cosines[index], index)))
        if rest >= agreement_min and own < -gates.direction * rest - TOLERANCE:
            return f"merges a delta of mean cosine {own:.3f} to the others, which have {rest:.3f}"
    return ""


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
