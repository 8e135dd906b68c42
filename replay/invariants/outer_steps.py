"""What each outer step makes of a gradient, in float64 and independently of `decodiloco.merge`."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from decodiloco.config import OuterConfig
from decodiloco.fragments.layout import LayoutTensor

Float64s = npt.NDArray[np.float64]


def stepped_gradient(
    outer: OuterConfig, tensor: LayoutTensor, version: int, gradient: Float64s, momentum: Float64s
) -> Float64s | None:
    """What enters Nesterov's formula; None for a step that only `replay verify` can check."""
    if outer.method != "isotropic":
        return gradient if outer.method == "nesterov" else None
    scale = outer.options["plain_scale"]
    if not tensor.is_hidden:
        return scale * gradient
    is_stacked = gradient.ndim == 3 and gradient.shape[2] >= 32
    matrices = gradient if is_stacked else gradient.reshape(1, len(gradient), -1)
    _, rows, columns = matrices.shape
    if min(rows, columns) == 1 or columns > 65_536:
        return scale * gradient
    count = max(1, rows // (4096 if columns < 128 else 64))
    borders = np.arange(1, count) * rows // count
    sample = slice(0, 2**18, min(gradient.size, 2**18) // 2**15 * 2 + 1)
    now, before = gradient.ravel()[sample], momentum.ravel()[sample]
    cosine = float(now @ before / (np.linalg.norm(now) * np.linalg.norm(before) or 1))
    strips = [
        _flattened(strip, version, cosine, scale)
        for each in matrices
        for strip in np.split(each, borders)
    ]
    return np.concatenate(strips).reshape(gradient.shape)


def by_work(
    gradient: Float64s,
    mean: Float64s,
    momentum: Float64s,
    mu: float,
    attendance: float,
    work: float,
) -> tuple[Float64s, Float64s]:
    """The step before its rate, and the new momentum. For a full window they are Nesterov's."""
    stepped, spent = min(1, (1.25 / work) ** 0.5), min(1, work)
    share = min(1, 1.25 * attendance, 1.25 * work) ** 0.5
    gradient = stepped * share * gradient + (1 - stepped) * attendance * mean / 2
    step = (1 + mu) * gradient + spent * mu**2 * momentum
    return step, momentum - spent * (1 - mu) * momentum + gradient


def rounding_error(tensor: LayoutTensor, gradient: Float64s) -> float:
    """A strip is rounded at 2^-18 of its largest element; flattening mixes and amplifies that."""
    return 2.0**-12 * float(np.abs(gradient).max()) if tensor.is_hidden else 0.0


def _flattened(strip: Float64s, version: int, cosine: float, scale: float) -> Float64s:
    """By singular value decomposition; the formula is in docs/explanation/outer-step.md."""
    if not strip.any():
        return strip
    left, values, right = np.linalg.svd(strip, full_matrices=False)
    squares = values**2 / np.mean(values**2)
    shifted = squares + 1 / 64
    gains = squares**2 / shifted**3 + 1.6 / np.sqrt(len(values)) + max(0, 3 * cosine - 0.75)
    gains /= max(1, np.sqrt(np.mean(squares * gains**2)))
    share = np.clip(8 * np.mean(squares**14 / shifted**15) - 1, 0, 1)
    share *= max(0, 1 - 16 / len(values) / version)
    result: Float64s = (left * (values * (share * gains + (1 - share) * scale))) @ right
    return result
