"""How the deltas of one tensor are weighted, clipped and scaled, decided before reading elements.

Notation as in the paper: Δ_m is the delta of learner m, w_m its weight, ‖·‖ the Euclidean norm.

`median_scales` finds the weighted geometric median: the point with the least weighted sum of
distances to the deltas.

    z = argmin Σ w_m ‖c_m Δ_m - z‖

To move it arbitrarily far takes half of the weight (Pillutla et al. 2022, "Robust Aggregation for
Federated Learning"). Each step of Weiszfeld's algorithm is a weighted mean, z = Σ a_m c_m Δ_m. So
one pass computes the dot products of all pairs, the steps need only those, and a second pass sums.
"""

from __future__ import annotations

import math
import operator
import statistics
from collections.abc import Iterator, Sequence
from fractions import Fraction
from typing import Literal

import numpy as np

from decodiloco.exact import (
    TILE_ELEMENTS,
    DotSum,
    Doubles,
    Floats,
    normalize_weights,
    ordered_sum,
    to_float32,
    tree_sum,
)
from streams.value import Value

Rule = Literal["radial", "mean", "trimmed", "median"]
Votes = Literal["equal", "working", "by length"]
"""How much a delta influences the radial direction.

`working` is like `equal`, except that a delta that has hardly moved counts less.
"""

NORM_MAX = 2.0**64  # longer deltas are left out, so that sums of the others stay finite in float32
NORM_MIN = 2.0**-100  # shorter deltas count as zero: w / norm would exceed float32
# A longer history resists more bad versions, but follows a real change of the norms more slowly.
HISTORY_VERSIONS = 8
COHORT_SIZE_MIN = 3  # the median of fewer norms does not identify an outlier

# A direction shorter than this fraction of the weights is rounding error; see `radial_factor`.
CANCELLED_FRACTION = 2.0**-20
# A delta below this fraction of the longest has hardly moved. Its direction may be only weight
# decay, which must not count as much as a gradient.
WORKING_FRACTION = 1 / 8
# Weights below this fraction of the largest count less for the length; see `_without_light`.
LIGHT_FRACTION = 1 / 3
# A tensor that clipping shrinks below this factor also loses weight; see `_without_far`.
FAR_CLIP = 1 / 4

# A fixed count needs no convergence test. The steps are cheap, since they use only dot products.
WEISZFELD_STEPS = 32
RELATIVE_DISTANCE_MIN = 2.0**-20  # of the longest norm; bounds the pull of a delta close to z

Gram = tuple[tuple[float, ...], ...]


class Clipping(Value):
    """Norms are clipped to `norm_clip` times the median of this round and of the history.

    `history` holds the tensor's median norm in each of its last versions, oldest first. It is used
    once it is full: norms grow tenfold while a run warms up. Until then, fewer than three deltas
    are multiplied by `early_clips`, if given (`decodiloco.merge.limits`). A median below
    `median_min` counts as that. `stretches`, if given, multiply the limit for each delta.
    With `fades_min`, a delta that is far too long loses weight, down to that fraction of it.
    """

    norm_clip: float | None
    history: tuple[float, ...] = ()
    early_clips: tuple[float, ...] = ()
    median_min: float = 0.0
    stretches: tuple[float, ...] = ()
    votes: Votes = "equal"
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
        """What clipping leaves of the deltas' mean norm."""
        offered = mean_norm(self.weights, self.norms, (1.0,) * len(self.norms))
        return mean_norm(self.weights, self.norms, self.clips) / offered if offered else 1.0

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
    clips = clipping.early_clips or tuple(
        1.0 if limit is None or norm <= limit * stretch else limit * stretch / norm
        for norm, stretch in zip(norms, clipping.stretches or (1.0,) * len(norms), strict=True)
    )
    faded = _without_far(w, clips, clipping.fades_min) if clipping.fades_min else w
    if rule == "mean" or len(norms) == 1:
        return MergePlan(w, norms, limit, clips, mean_scales(faded, clips), None)
    if rule == "trimmed":
        return MergePlan(w, norms, limit, clips, w, None, is_trimmed=True)
    if rule == "median":
        assert gram is not None, "the median of several deltas needs their dot products"
        return MergePlan(w, norms, limit, clips, median_scales(w, clips, gram), None)
    return MergePlan(w, norms, limit, clips, *_plan_radial(faded, norms, clips, clipping.votes))


def _plan_radial(
    w: Sequence[float], norms: Sequence[float], clips: Sequence[float], say: Votes
) -> tuple[tuple[float, ...], float]:
    """The scales of the direction, and the length of the result."""
    scales, length = directional_scales(w, norms), mean_norm(w, norms, clips)
    clipped = tuple(map(operator.mul, norms, clips))
    if min(clipped) < (least := WORKING_FRACTION * max(clipped)) and say != "equal":
        # An expert that one of n learners trains keeps 1 / √n of its delta, as it does when fused.
        votes = [each * min(1.0, norm / least) for each, norm in zip(w, clipped, strict=True)]
        scales = directional_scales(votes, norms)
        length /= math.sqrt(ordered_sum(votes) or 1.0)
    # The direction is that of the plain mean. Dividing by the length keeps the sum near norm 1,
    # which the test for cancellation in `radial_factor` assumes.
    if say == "by length" and length >= NORM_MIN:
        length = max(length, mean_norm(_without_light(w), norms, clips))
        scales = mean_scales(w, [clip / length for clip in clips])
    return scales, length


def _without_far(
    weights: Sequence[float], clips: Sequence[float], fades_min: Sequence[float]
) -> Sequence[float]:
    """Fades out a learner that has diverged: merely clipped, its delta would count the most."""
    fades = [
        min(1.0, max(least, clip / FAR_CLIP)) for clip, least in zip(clips, fades_min, strict=True)
    ]
    if min(fades) == 1.0:
        return weights
    faded = list(map(operator.mul, weights, fades))
    total = ordered_sum(faded)
    return [each / total for each in faded]


def _without_light(weights: Sequence[float]) -> list[float]:
    """Fades out small weights: a slow learner's few steps must not shorten the others' step."""
    least = LIGHT_FRACTION * max(weights)
    return [each * min(1.0, each * each / (least * least)) for each in weights]


def compute_factor_and_norm(plan: MergePlan, sums: SquareSums) -> tuple[float, float]:
    """The float32 factor that rescales the sum, and the norm of the outer gradient."""
    norm = math.sqrt(sums.result_squares)
    if plan.result_norm is None:
        return 1.0, norm
    factor = radial_factor(plan.result_norm, plan.weights, norm)
    return factor, factor * norm


def median(norms: Sequence[float]) -> float:
    """The median of the norms above zero; 0 if there are none."""
    positive = [norm for norm in norms if norm > 0.0]
    return statistics.median(positive) if positive else 0.0


def _norm_limit(norms: Sequence[float], clipping: Clipping) -> float | None:
    history = clipping.history if len(clipping.history) == HISTORY_VERSIONS else ()
    middle = median(history)
    if len(norms) >= COHORT_SIZE_MIN:  # the history can raise this round's median, never lower it
        middle = max(median(norms), median((*norms, *history)))
    if clipping.norm_clip is None or middle == 0.0:
        return None
    return clipping.norm_clip * max(middle, clipping.median_min)


def _checked_norm(squares: float) -> float:
    assert math.isfinite(squares) and 0.0 <= squares <= NORM_MAX**2, "must have passed the gates"
    norm = math.sqrt(squares)
    return norm if norm >= NORM_MIN else 0.0


def mean_scales(weights: Sequence[float], clips: Sequence[float]) -> tuple[float, ...]:
    """The scales s_m = f32(w_m c_m) of the merge Σ s_m Δ_m.

    `weights` are w_m, normalized to Σ w = 1; `clips` are c_m = min(1, limit / ‖Δ_m‖).

    Weighted averaging, the rule for embeddings (paper section D.2).
    """
    return tuple(to_float32(weight * clip) for weight, clip in zip(weights, clips, strict=True))


def directional_scales(weights: Sequence[float], norms: Sequence[float]) -> tuple[float, ...]:
    """The scales s_m = f32(w_m / ‖Δ_m‖) of the direction D = Σ s_m Δ_m; zero for norm zero.

    Radial-directional averaging (paper section D.2).

        Merge = ( Σ w_m ‖Δ_m‖ / Σ w_m ) · φ( Σ w_m φ(Δ_m) ),  φ(x) = x / ‖x‖

    The norm of the result is the mean of the norms, whatever the angles between the deltas; that of
    a plain mean shrinks with the angles. (The paper prints the first norm without its bars.)
    """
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
    if direction_norm <= CANCELLED_FRACTION * ordered_sum(weights):
        return 0.0
    return to_float32(radial / direction_norm)


def gram_matrix(deltas: Sequence[Iterator[Floats]], elements: int) -> Gram:
    """<Δ_j, Δ_m> for j >= m, one row per contribution.

    Each iterator yields a delta in tiles of TILE_ELEMENTS, the last one shorter.
    """
    sums = [[DotSum() for _ in range(row + 1)] for row in range(len(deltas))]
    scratch = np.empty(TILE_ELEMENTS)
    with np.errstate(all="ignore"):  # NaN and infinity show in the sums of squares
        for _ in range(0, elements, TILE_ELEMENTS):
            parts = [next(delta) for delta in deltas]
            for row, dots in enumerate(sums):
                for column, dot in enumerate(dots):
                    dot.add_products(parts[row], parts[column], scratch)
    return tuple(tuple(dot.total() for dot in dots) for dots in sums)


def median_scales(
    weights: Sequence[float], clips: Sequence[float], gram: Gram
) -> tuple[float, ...]:
    """The scales s_m = f32(a_m c_m) of the merge Σ s_m Δ_m, after 32 steps from a = w.

    Each step sets a_m ~ w_m / ‖c_m Δ_m - z‖ with Σ a = 1, in float64 with fixed sum trees. If a
    product is not finite, a = w, and the pass that sums finds the faulty delta.
    """
    count = len(weights)
    products = np.zeros((count, count))
    for row in range(count):
        for column in range(row + 1):
            value = clips[row] * clips[column] * gram[row][column]
            products[row, column] = products[column, row] = value
    squares = [float(products[k, k]) for k in range(count)]
    longest = max(squares)
    shares = np.array(weights)
    if np.isfinite(products).all() and longest > 0.0:
        for _ in range(WEISZFELD_STEPS):
            least = longest * RELATIVE_DISTANCE_MIN**2
            shares = _weiszfeld_step(shares, weights, products, squares, least)
    return tuple(to_float32(float(a) * clip) for a, clip in zip(shares, clips, strict=True))


def _weiszfeld_step(
    shares: Doubles,
    weights: Sequence[float],
    products: Doubles,
    squares: Sequence[float],
    squared_distance_min: float,
) -> Doubles:
    """The next a: ‖c_m Δ_m - z‖² = ‖c_m Δ_m‖² - 2 <c_m Δ_m, z> + ‖z‖²."""
    with_z = np.array([tree_sum(row * shares) for row in products])
    z_squares = tree_sum(shares * with_z)
    pulls = np.array(
        [
            weight / math.sqrt(max(square - 2.0 * float(dot) + z_squares, squared_distance_min))
            for weight, square, dot in zip(weights, squares, with_z, strict=True)
        ]
    )
    return pulls / tree_sum(pulls)
