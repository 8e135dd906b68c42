"""Tells a trained delta from a random one without comparing it with any other.

The gradient of a matrix is a sum of outer products, and a few of them dominate. So the signs of
its rows are correlated, whatever the data. All sums are of small integers, and therefore exact.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from decodiloco.exact import TILE_ELEMENTS, Floats
from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.outer_steps.isotropic import as_matrices

SIDE_MIN, ROWS_MAX = 4, 64
EXCESS_MIN = 0.25  # over the correlation of random signs
CHANCE_DEVIATIONS = 6.0


def sampled_matrix(tensors: Sequence[LayoutTensor]) -> LayoutTensor | None:
    """The matrix that stands for the fragment; a hidden one, since it has no unused rows."""
    matrices = [
        each
        for each in tensors
        if SIDE_MIN <= _columns(each) <= min(each.elements, TILE_ELEMENTS) // SIDE_MIN
    ]
    return max(matrices, key=lambda each: (each.is_hidden, each.elements), default=None)


def looks_trained(tensor: LayoutTensor, first_tile: Floats) -> bool:
    """Whether the rows agree or disagree in their signs more than by chance."""
    columns = _columns(tensor)
    rows = first_tile[: len(first_tile) // columns * columns].reshape(-1, columns)
    rows = rows.T if len(rows) > columns else rows  # long rows show a weak correlation better
    rows = rows[:: math.ceil(len(rows) / ROWS_MAX)]
    signs = np.sign(rows).astype(np.float64)
    pairs = np.triu_indices(len(signs), 1)
    products, overlaps = (signs @ signs.T)[pairs], (abs(signs) @ abs(signs).T)[pairs]
    bias = signs.sum() / max(1, np.count_nonzero(signs))  # a common offset is no pattern
    products -= np.rint(bias * bias * overlaps)
    # With random signs, a squared product has the mean n and a variance below 2 n², for overlap n.
    chance = CHANCE_DEVIATIONS * math.sqrt(2 * overlaps @ overlaps)
    return bool(products @ products > (1 + EXCESS_MIN) * overlaps.sum() + chance)


def _columns(tensor: LayoutTensor) -> int:
    return as_matrices(tensor.shape)[2]
