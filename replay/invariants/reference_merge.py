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

SLOPE_STEP = 1e-6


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
    """The geometric median by 32 steps of Weiszfeld's algorithm."""
    distance_min = 2.0**-20 * max(float(np.linalg.norm(delta)) for delta in deltas)
    middle: Float64s = np.sum(
        [weight * delta for weight, delta in zip(shares, deltas, strict=True)], axis=0
    )
    for _ in range(32 if distance_min > 0.0 else 0):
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
    """The `isotropic` step that `isotropic-warmup` is for a tensor; or any other step.

    `steps` are the inner steps that were merged before, and `relative` is the `relative_step`.
    """
    if outer.method != "isotropic-warmup":
        return outer
    start = outer.options["warmup_start"]
    end = outer.options["warmup_end"]
    # The warm-up's progress from 0 to 1, which waits while inner steps are large and noisy.
    warm = float(np.interp(steps, (start, end), (0, 1)) if start < end else steps >= end)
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
    """What enters Nesterov's formula, and how far the merge's rounding may move each element.

    The `isotropic` step flattens the spectrum of a hidden matrix, in strips of rows. All other
    tensors are only scaled.
    """
    scale = outer.options["plain_scale"] if outer.method == "isotropic" else 1.0
    plain = scale * gradient, np.zeros(())
    if not tensor.is_hidden or outer.method != "isotropic":
        return plain
    is_stacked = gradient.ndim == 3 and gradient.shape[2] >= 32  # experts, not a convolution
    matrices = gradient if is_stacked else gradient.reshape(1, len(gradient), -1)
    _, rows, columns = matrices.shape
    if min(rows, columns) == 1 or columns > 65_536:
        return plain
    strip_count = max(1, rows // (4096 if columns < 128 else 64))
    borders = np.arange(1, strip_count) * rows // strip_count
    gradient_sample = _sample(gradient)
    momentum_sample = _sample(momentum)
    cosine = float(
        gradient_sample
        @ momentum_sample
        / (np.linalg.norm(gradient_sample) * np.linalg.norm(momentum_sample) or 1)
    )
    strips = [
        factor * _flattened(strip / factor, version, cosine, scale)  # it is rounded before that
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
    """The step before its learning rate, and the new momentum, for a window of any size.

    With a = `attendance`, w = `work`, q = √min(1, 1.25 / w) and u = min(1, w):

        g    = q √min(1, 1.25 a, 1.25 w) gradient + (1 - q) a mean / 2
        step = (1 + μ) g + u μ² m,    m' = (1 - u (1 - μ)) m + g

    For a full window, a = w = 1, they are Nesterov's.
    """
    q = min(1, (1.25 / work) ** 0.5)
    u = min(1, work)
    fraction = min(1, 1.25 * attendance, 1.25 * work) ** 0.5
    gradient = q * fraction * gradient + (1 - q) * attendance * mean / 2
    step = (1 + mu) * gradient + u * mu**2 * momentum
    return step, momentum - u * (1 - mu) * momentum + gradient


def _flattened(strip: Float64s, version: int, cosine: float, scale: float) -> Float64s:
    """A strip with its singular values evened out, stacked on the bound of its rounding error.

    Each singular value is multiplied by p f(λ) / max(1, n) + (1 - p) `scale`.
    docs/explanation/outer-step.md explains the symbols, and derives the bound.
    """
    if not strip.any():
        return np.stack((strip, strip))
    # The merge rounds a strip to 18-bit integers.
    mantissa, exponent = math.frexp(np.abs(strip).max())
    unit = 2.0 ** (exponent - 18)
    noise = 2.0**-22 * np.abs(strip)  # of float32
    exact = strip
    strip = unit * np.rint(exact / unit)
    # It may have rounded the other way: near a tie, or if its exponent is another.
    is_near_tie = np.abs(strip - exact) > unit / 2 - noise
    is_unsure = is_near_tie | (not 0.500001 < mantissa < 0.999999)

    left, values, right = np.linalg.svd(strip, full_matrices=False)
    # The second row of each of these is a little further on, which gives the slopes.
    sizes = values / _root_mean_square(values) + np.array([[0.0], [SLOPE_STEP]])  # √λ
    shifted = sizes**2 + 1 / 64  # λ + ε
    root = math.sqrt(len(values))  # √r
    gains = sizes**4 / shifted**3 + 1.6 / root + max(0, 3 * cosine - 0.75)  # f(λ)
    levels = sizes * gains
    bands = 8 * sizes**28 / shifted**15 - 1  # their mean is 8 b - 1
    growth = max(1, _root_mean_square(levels[0]))  # max(1, n)
    warmth = max(0, 1 - 16 / len(values) / version)  # the warm-up of p
    flat = (left * (values * gains[0] / growth)) @ right

    # How far rounding may move the singular values, and with them p and each element.
    shift = 2 * _root_mean_square(unit * is_unsure + noise) / _root_mean_square(strip)
    level_slopes = (levels[1] - levels[0]) / SLOPE_STEP
    band_slopes = (bands[1] - bands[0]) / SLOPE_STEP
    reach = shift * _root_mean_square(band_slopes) * np.array([-1, 0, 1])
    p_low, p, p_high = warmth * np.clip(bands[0].mean() + reach, 0, 1)
    gain = p_high * max(gains.max(), np.abs(level_slopes).max()) / growth + (1 - p_low) * scale
    error = unit / 2 * root * (gain + 2 * p_high) + (p_high - p_low) * np.abs(flat - scale * strip)
    error += p_high * shift * _root_mean_square(level_slopes) * np.abs(flat)
    return np.stack((p * flat + (1 - p) * scale * strip, error))


def _root_mean_square(values: Float64s) -> float:
    return float(np.linalg.norm(values)) / math.sqrt(values.size)
