"""Plans how the deltas of one tensor are weighted, clipped and scaled, before any element is read.

Notation as in the paper: Δ_m is the delta of learner m, w_m its weight, ‖·‖ the Euclidean norm. A
factor c_m ≤ 1 (`MergePlan.clips`) shortens a delta that exceeds the limit. The tensor's `Rule`
turns these into factors s_m (`MergePlan.scales`), so that one pass over the elements can compute Σ
s_m Δ_m:

    radial     radial-directional averaging (RDA); see `radial_directional`
    mean       the weighted mean; see `mean_scales`
    median     the geometric median; see `geometric_median`
    trimmed    a trimmed mean of each coordinate, which is no such sum; see `tensor_numpy`
"""

from __future__ import annotations

import math
import operator
import statistics
from collections.abc import Sequence
from fractions import Fraction
from typing import Literal

from decodiloco.exact import normalize_weights, ordered_sum, to_float32
from decodiloco.merge import radial_directional
from decodiloco.merge.geometric_median import Gram, median_scales
from decodiloco.merge.radial_directional import NORM_MIN, Votes, mean_norm
from streams.value import Value

Rule = Literal["radial", "mean", "trimmed", "median"]

NORM_MAX = 2.0**64  # longer deltas are left out, so that sums of the others stay finite in float32
# A longer history resists more bad versions, but follows a real change of the norms more slowly.
HISTORY_VERSIONS = 8
MEDIAN_COUNT_MIN = 3  # the median of fewer norms does not identify an outlier
# A tensor that clipping shrinks below this factor also loses weight; see `_fade_far_weights`.
FAR_CLIP = 1 / 4


class Clipping(Value):
    """How the deltas of one tensor are clipped: to `norm_clip` times a median norm.

    The median is of this round's norms and the `history`, which holds the tensor's median norm in
    each of its last versions, oldest first. The history is used once it is full, since norms grow
    tenfold while a run warms up. `decodiloco.merge.limits` fills in the fields; an empty tuple
    switches its feature off.
    """

    norm_clip: float | None
    history: tuple[float, ...] = ()
    whole_delta_clips: tuple[float, ...] = ()  # used in place of the tensor's own
    median_min: float = 0.0  # a lower median counts as this
    stretches: tuple[float, ...] = ()  # for each delta, a factor on the limit
    votes: Votes = "equal"
    # For each delta, the least fraction of its weight that it keeps if it is far too long.
    fades_min: tuple[float, ...] = ()


class MergePlan(Value):
    """The merge of one tensor: Σ scales_m Δ_m, rescaled to `result_norm` if that is not None.

    Tuples have one value per contribution. `norms` are as submitted; `clips` are the factors that
    bring them down to `limit` (None: no limit). If `is_trimmed`, the scales are weights, and the
    extremes of each coordinate are left out.
    """

    weights: tuple[float, ...]
    norms: tuple[float, ...]
    limit: float | None
    clips: tuple[float, ...]
    scales: tuple[float, ...]
    result_norm: float | None
    is_trimmed: bool = False

    @property
    def median(self) -> float:
        """The median of the clipped norms above zero; 0 if there are none."""
        return median([norm * clip for norm, clip in zip(self.norms, self.clips, strict=True)])

    @property
    def kept_fraction(self) -> float:
        """The fraction of the deltas' mean norm that clipping leaves."""
        unclipped = mean_norm(self.weights, self.norms, (1.0,) * len(self.norms))
        return mean_norm(self.weights, self.norms, self.clips) / unclipped if unclipped else 1.0

    def mean_share(self, sums: SquareSums) -> float:
        """The norm of the deltas' plain mean over that of their merge, under votes by length."""
        return 1.0 if self.result_norm is None else math.sqrt(sums.result_squares)


class SquareSums(Value):
    """Sums of squares from one pass over a tensor: of the weighted sum, and of each delta."""

    result_squares: float
    delta_squares: tuple[float, ...]


def plan_merge(
    rule: Rule,
    weights: Sequence[Fraction],
    squares: Sequence[float],
    clipping: Clipping,
    gram: Gram | None = None,
) -> MergePlan:
    """Compute clips and scales from the weights w_m and the sums of squares ‖Δ_m‖².

    The rule `median` also needs the deltas' dot products (`gram`) if there are several. A single
    delta gets the scale of `mean` under any rule, so that it is returned unchanged to the bit.
    """
    w = normalize_weights(weights)
    norms = tuple(_checked_norm(value) for value in squares)
    limit = _norm_limit(norms, clipping)
    clips = clipping.whole_delta_clips or _clips(norms, limit, clipping.stretches)
    faded = _fade_far_weights(w, clips, clipping.fades_min) if clipping.fades_min else w
    if rule == "mean" or len(norms) == 1:
        return MergePlan(w, norms, limit, clips, mean_scales(faded, clips), None)
    if rule == "trimmed":
        return MergePlan(w, norms, limit, clips, w, None, is_trimmed=True)
    if rule == "median":
        assert gram is not None, "the median of several deltas needs their dot products"
        return MergePlan(w, norms, limit, clips, median_scales(w, clips, gram), None)
    scales, length = radial_directional.scales_and_length(faded, norms, clips, clipping.votes)
    return MergePlan(w, norms, limit, clips, scales, length)


def _clips(
    norms: Sequence[float], limit: float | None, stretches: Sequence[float]
) -> tuple[float, ...]:
    """The clips c_m = min(1, limit · stretch_m / ‖Δ_m‖); all are 1 without a limit."""
    if limit is None:
        return (1.0,) * len(norms)
    return tuple(
        1.0 if norm <= limit * stretch else limit * stretch / norm
        for norm, stretch in zip(norms, stretches or (1.0,) * len(norms), strict=True)
    )


def _fade_far_weights(
    weights: Sequence[float], clips: Sequence[float], fades_min: Sequence[float]
) -> Sequence[float]:
    """The weights with those of far too long deltas reduced, normalized again.

    Such a learner has diverged. If its delta were merely clipped, it would count the most.
    """
    fades = [
        min(1.0, max(least, clip / FAR_CLIP)) for clip, least in zip(clips, fades_min, strict=True)
    ]
    if min(fades) == 1.0:
        return weights
    faded = list(map(operator.mul, weights, fades, strict=False))
    total = ordered_sum(faded)
    return [weight / total for weight in faded]


def compute_factor_and_norm(plan: MergePlan, sums: SquareSums) -> tuple[float, float]:
    """The float32 factor that rescales the sum, and the norm of the outer gradient."""
    norm = math.sqrt(sums.result_squares)
    if plan.result_norm is None:
        return 1.0, norm
    factor = radial_directional.rescaling_factor(plan.result_norm, plan.weights, norm)
    return factor, factor * norm


def median(norms: Sequence[float]) -> float:
    """The median of the norms above zero; 0 if there are none."""
    positive = [norm for norm in norms if norm > 0.0]
    return statistics.median(positive) if positive else 0.0


def _norm_limit(norms: Sequence[float], clipping: Clipping) -> float | None:
    """The norm that the deltas are clipped to; None if clipping is off or no median is known."""
    history = clipping.history if len(clipping.history) == HISTORY_VERSIONS else ()
    middle = median(history)
    if len(norms) >= MEDIAN_COUNT_MIN:  # the history can raise this round's median, never lower it
        middle = max(median(norms), median((*norms, *history)))
    if clipping.norm_clip is None or middle == 0.0:
        return None
    return clipping.norm_clip * max(middle, clipping.median_min)


def _checked_norm(squares: float) -> float:
    """The norm from its square; 0 below NORM_MIN."""
    assert math.isfinite(squares) and 0.0 <= squares <= NORM_MAX**2, "must have passed the gates"
    norm = math.sqrt(squares)
    return norm if norm >= NORM_MIN else 0.0


def mean_scales(weights: Sequence[float], clips: Sequence[float]) -> tuple[float, ...]:
    """The scales s_m = f32(w_m c_m) of the merge Σ s_m Δ_m.

    `weights` are w_m, normalized to Σ w = 1; `clips` are c_m = min(1, limit / ‖Δ_m‖).

    Weighted averaging, the rule for embeddings (paper section D.2).
    """
    return tuple(to_float32(weight * clip) for weight, clip in zip(weights, clips, strict=True))
