"""Estimates how many elements of a tensor had a gradient, from its values before and after.

Weight decay only shrinks elements, while a gradient moves about half of them away from zero. Counts
and maxima do not depend on an order, so any sharding gives the same estimate.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from decodiloco.learner.tensors.anchors import HostCopy

ROUNDING = np.float32(1 + 2**-18)  # less growth is rounding, or a rate of nearly zero
ACTIVE_PER_GROWN = 3  # more than 2, so that a dense gradient counts as all elements
GROWTH_SHARE_MIN = 1 / 8  # carried decay grows the few elements whose sign a merge has changed


class Growth(NamedTuple):
    """How many elements grew in magnitude; the largest gain and the largest loss of magnitude."""

    grown: int
    gain: float
    loss: float


def measure_growth(copy: HostCopy, name: str) -> Growth:
    """Of this rank's part of a tensor."""
    grown, gain, loss = 0, 0.0, 0.0
    with np.errstate(all="ignore"):  # the merge detects and records non-finite values
        for base, live in copy.tiles(name):
            before, change = np.abs(base), np.abs(live)
            change -= np.multiply(before, ROUNDING, out=before)
            grown += int(np.count_nonzero(change > 0))
            gain = max(gain, float(change.max(initial=0)))
            loss = max(loss, -float(change.min(initial=0)))
    return Growth(grown, gain, loss)


def active_elements(shape: tuple[int, ...], parts: Sequence[Growth]) -> int:
    """0 for an idle tensor. A vector is idle or active as a whole: most of it may well shrink."""
    if max(each.gain for each in parts) <= GROWTH_SHARE_MIN * max(each.loss for each in parts):
        return 0
    elements, grown = math.prod(shape), sum(each.grown for each in parts)
    return min(elements, ACTIVE_PER_GROWN * grown) if len(shape) > 1 else elements
