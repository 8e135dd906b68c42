"""Estimates how many elements of a tensor had a gradient, from its values before and after.

Weight decay only shrinks elements, while a gradient moves about half of them away from zero. Counts
and maxima do not depend on an order, so any sharding gives the same estimate.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from decodiloco.exact import Floats

ROUNDING = np.float32(1 + 2**-18)  # less growth is rounding, or a rate of nearly zero
ACTIVE_PER_GROWN = 3  # more than 2, so that a dense gradient counts as all elements
GROWTH_SHARE_MIN = 1 / 8  # carried decay grows the few elements whose sign a merge has changed


class Growth(NamedTuple):
    """How many elements grew in magnitude; the largest gain and the largest loss of magnitude."""

    grown: int = 0
    gain: float = 0.0
    loss: float = 0.0


def measure_growth(base: Floats, live: Floats) -> Growth:
    """Of some elements of a tensor. Those that are not a number count as unchanged."""
    with np.errstate(all="ignore"):
        before, change = np.abs(base), np.abs(live)
        change -= np.multiply(before, ROUNDING, out=before)
    gain, loss = (float(each.reduce(change, None, initial=0)) for each in (np.fmax, np.fmin))
    return Growth(int(np.count_nonzero(change > 0)), gain, abs(loss))


def add_growth(parts: Iterable[Growth]) -> Growth:
    """That of all these elements together."""
    grown, gains, losses = zip(Growth(), *parts, strict=True)
    return Growth(sum(grown), max(gains), max(losses))


def active_elements(shape: tuple[int, ...], growth: Growth) -> int:
    """0 for an idle tensor. A vector is idle or active as a whole: most of it may well shrink."""
    if growth.gain <= GROWTH_SHARE_MIN * growth.loss:
        return 0
    elements = math.prod(shape)
    return min(elements, ACTIVE_PER_GROWN * growth.grown) if len(shape) > 1 else elements
