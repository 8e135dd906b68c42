"""The averaging rules and outer steps once more, in float64, to check stored merges.

They follow docs/explanation/outer-step.md, independently of `decodiloco.merge`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np
import numpy.typing as npt

from decodiloco.config import OuterConfig
from decodiloco.fragments.layout import LayoutTensor

SLOPE_STEP = 1e-6  # of finite differences
COLUMNS_MAX = 65_536  # a wider matrix is not flattened


Float64s = npt.NDArray[np.float64]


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
    """The point with the least weighted distance to the deltas, by Weiszfeld's algorithm.

    It starts at their mean, and takes 32 iterations like the real merge. Distances have a floor, so
    that a delta at the current point causes no division by zero.
    """
    distance_min = 2.0**-20 * max(float(np.linalg.norm(delta)) for delta in deltas)
    middle: Float64s = np.sum(
        [weight * delta for weight, delta in zip(shares, deltas, strict=True)], axis=0
    )
    iterations = 32 if distance_min > 0.0 else 0  # deltas that are all zero need none
    for _ in range(iterations):
        weights = [
            weight / max(float(np.linalg.norm(delta - middle)), distance_min)
            for weight, delta in zip(shares, deltas, strict=True)
        ]
        middle = np.sum(
            [weight * delta for weight, delta in zip(weights, deltas, strict=True)], axis=0
        )
        middle = middle / sum(weights)
    return middle


ROBUST_RULES: dict[str, Callable[[Sequence[Float64s], Sequence[float]], Float64s]] = {
    "trimmed": trimmed_mean,
    "median": geometric_median,
}


def relative_step(gradient: Float64s, weights: Float64s, inner_steps: float) -> float:
    """The length of one inner step relative to the weights, if `gradient` is a random walk."""
    walked = float(np.linalg.norm(_sample(gradient)))
    size = float(np.linalg.norm(_sample(weights))) * inner_steps**0.5
    return walked / size if size else math.inf


def after_warmup(outer: OuterConfig, steps: int, relative: float) -> OuterConfig:
    """The settings of the outer step for one tensor, at the present stage of its warm-up.

    The method `isotropic-warmup` is `isotropic` with a momentum that rises from 0 and a
    `plain_scale` that falls from 1 to their settings. Other methods are returned as they are.
    `steps` are the inner steps merged so far, and `relative` is the length of one relative to the
    weights.
    """
    if outer.method != "isotropic-warmup":
        return outer
    start = outer.options["warmup_start"]
    end = outer.options["warmup_end"]
    # The warm-up's progress, from 0 to 1.
    warm = float(np.interp(steps, (start, end), (0, 1)) if start < end else steps >= end)
    # Large inner steps are noisy, so it fades to 0 as they grow from 1/32 to 1/16 of the weights.
    warm *= float(np.interp(relative, (2**-5, 2**-4), (1, 0)))
    options = {"plain_scale": warm * outer.options["plain_scale"] + (1 - warm)}
    _, momentum = outer.lr_and_momentum
    return OuterConfig(method="isotropic", lr=outer.lr, momentum=warm * momentum, options=options)


def cooled_rates(
    outer: OuterConfig, shares: Sequence[float], cooldowns: Sequence[float]
) -> tuple[float, float]:
    """The learning rate and the momentum; `isotropic` takes the deltas' mean cooldown."""
    lr, momentum = outer.lr_and_momentum
    cooldown = float(np.dot(shares, cooldowns)) if outer.method == "isotropic" else 1.0
    return lr * cooldown, momentum


def _sample(values: Float64s) -> Float64s:
    """The elements from which a merge estimates a tensor's norms and cosines."""
    count = min(values.size, 2**18)
    stride = count // 2**15 * 2 + 1
    return values.ravel()[:count:stride]


def stepped_gradient(
    outer: OuterConfig,
    tensor: LayoutTensor,
    version: int,
    gradient: Float64s,
    momentum: Float64s,
    factor: float = 1.0,
) -> tuple[Float64s, Float64s]:
    """The gradient as the outer optimizer uses it, and a bound on each element's rounding error.

    The `isotropic` method cuts a hidden layer's matrix into strips of rows, and evens out the
    singular values of each. It only scales other tensors. `factor` is a scale that the real merge
    applies after it has rounded the gradient.
    """
    scale = outer.options["plain_scale"] if outer.method == "isotropic" else 1.0
    plain = scale * gradient, np.zeros(())
    if not tensor.is_hidden or outer.method != "isotropic":
        return plain
    is_stacked = gradient.ndim == 3 and gradient.shape[2] >= 32  # a matrix per expert
    matrices = gradient if is_stacked else gradient.reshape(1, len(gradient), -1)
    _, rows, columns = matrices.shape
    if min(rows, columns) == 1 or columns > COLUMNS_MAX:
        return plain
    strip_rows_min = 4096 if columns < 128 else 64  # narrow matrices get taller strips
    strip_count = max(1, rows // strip_rows_min)
    borders = np.arange(1, strip_count) * rows // strip_count
    # If gradient and momentum agree, nothing is overshooting, and strips are flattened less.
    gradient_sample = _sample(gradient)
    momentum_sample = _sample(momentum)
    cosine = float(
        gradient_sample
        @ momentum_sample
        / (np.linalg.norm(gradient_sample) * np.linalg.norm(momentum_sample) or 1)
    )
    strips = [
        factor * _flattened(strip / factor, version, cosine, scale)
        for matrix in matrices
        for strip in np.split(matrix, borders)
    ]
    result, error = np.concatenate(strips, axis=1).reshape(2, *gradient.shape)
    return result, error


def by_work(
    gradient: Float64s,
    mean: Float64s,
    momentum: Float64s,
    mu: float,
    attendance: float,
    work: float,
) -> tuple[Float64s, Float64s]:
    """Nesterov's step before its learning rate, and the new momentum, for a merge of any size.

    A token should move the model equally far in any merge. So the step is scaled by the fraction of
    learners that took part, a = `attendance`, and by the merged steps relative to the usual,
    w = `work`. Far more work than usual moves towards the deltas' `mean` instead of overshooting.
    With q = √min(1, 1.25 / w) and u = min(1, w):

        g    = q √min(1, 1.25 a, 1.25 w) gradient + (1 - q) a mean / 2
        step = (1 + μ) g + u μ² m,    m' = (1 - u (1 - μ)) m + g

    For a = w = 1, this is the ordinary Nesterov step with momentum μ.
    """
    q = min(1, (1.25 / work) ** 0.5)
    u = min(1, work)
    fraction = min(1, 1.25 * attendance, 1.25 * work) ** 0.5
    gradient = q * fraction * gradient + (1 - q) * attendance * mean / 2
    step = (1 + mu) * gradient + u * mu**2 * momentum
    return step, momentum - u * (1 - mu) * momentum + gradient


def _flattened(strip: Float64s, version: int, cosine: float, scale: float) -> Float64s:
    """Evens out the singular values of a strip of rows; stacks that on a bound of its error.

    With λ a squared singular value over the mean of all r, each singular value is multiplied by

        p f(λ) / max(1, n) + (1 - p) `scale`

    The gain f is about 1 / λ, and falls again below ε, so as not to amplify noise. n is the factor
    by which f would lengthen the strip. p, from 0 to 1, says how much to flatten: little in early
    versions, and little at a low rank, where b is small. `cosine` is that of gradient and momentum.
    The bound says how far the real merge, which works on rounded integers, may differ in each
    element. docs/explanation/outer-step.md derives it, and has the constants.
    """
    if not strip.any():
        return np.stack((strip, strip))
    strip, unit, uncertainty = _rounded_as_in_merge(strip)
    left, values, right = np.linalg.svd(strip, full_matrices=False)
    # Row 0 of each array is at the singular values. Row 1 is slightly above, to give slopes.
    sizes = values / _root_mean_square(values) + np.array([[0.0], [SLOPE_STEP]])  # √λ
    shifted = sizes**2 + 1 / 64  # λ + ε
    root = math.sqrt(len(values))  # √r
    gains = sizes**4 / shifted**3 + 1.6 / root + max(0, 3 * cosine - 0.75)  # f(λ)
    new_sizes = sizes * gains
    rank_scores = 8 * sizes**28 / shifted**15 - 1  # their mean is 8 b - 1
    growth = max(1, _root_mean_square(new_sizes[0]))  # max(1, n)
    warmth = max(0, 1 - 16 / len(values) / version)  # the warm-up of p
    flat = (left * (values * gains[0] / growth)) @ right

    # Rounding moves the singular values by at most `shift` (Mirsky's theorem), and p with them.
    shift = 2 * _root_mean_square(uncertainty) / _root_mean_square(strip)
    size_slopes = (new_sizes[1] - new_sizes[0]) / SLOPE_STEP
    score_slopes = (rank_scores[1] - rank_scores[0]) / SLOPE_STEP
    score_errors = shift * _root_mean_square(score_slopes) * np.array([-1, 0, 1])
    p_low, p, p_high = warmth * np.clip(rank_scores[0].mean() + score_errors, 0, 1)
    gain_max = p_high * max(gains.max(), np.abs(size_slopes).max()) / growth + (1 - p_low) * scale
    rounding_error = unit / 2 * root * (gain_max + 2 * p_high)
    p_error = (p_high - p_low) * np.abs(flat - scale * strip)
    norm_error = p_high * shift * _root_mean_square(size_slopes) * np.abs(flat)
    result = p * flat + (1 - p) * scale * strip
    return np.stack((result, rounding_error + p_error + norm_error))


def _rounded_as_in_merge(strip: Float64s) -> tuple[Float64s, float, Float64s]:
    """Rounds a strip to 18-bit integers times a power of two, as the real merge does.

    Returns the rounded strip, that power, and by how much the merge's rounding may differ in each
    element. It starts from float32, so it may round the other way near a tie, or choose another
    power if the largest element is close to one.
    """
    mantissa, exponent = math.frexp(np.abs(strip).max())
    unit = 2.0 ** (exponent - 18)
    float32_error = 2.0**-22 * np.abs(strip)
    rounded = unit * np.rint(strip / unit)
    is_near_tie = np.abs(rounded - strip) > unit / 2 - float32_error
    is_near_power_of_two = not 0.500001 < mantissa < 0.999999
    may_differ = is_near_tie | is_near_power_of_two
    return rounded, unit, unit * may_differ + float32_error


def _root_mean_square(values: Float64s) -> float:
    return float(np.linalg.norm(values)) / math.sqrt(values.size)
