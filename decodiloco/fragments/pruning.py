"""Tells a pruned matrix from others that hold zeros, by a sample of bounded size."""

from __future__ import annotations

import numpy as np

from decodiloco.exact import Floats

SAMPLE_ROWS, SAMPLE_COLUMNS = 64, 1024
ELEMENTS_MIN = 256
ZEROS_SHARE_MIN = 0.1
CHANGES_MIN = 0.2  # between zero and weight along a row, relative to a random mask
TIES_PER_ZERO_MAX = 0.25


def is_pruned(array: Floats) -> bool:
    """Whether many exact zeros are scattered among weights that lie on no coarse grid."""
    if array.ndim < 2:
        return False
    first = max(0, len(array) - SAMPLE_ROWS) // 2
    rows = array[first : first + SAMPLE_ROWS]
    sample = rows.reshape(len(rows), -1)[:, :SAMPLE_COLUMNS]
    sample = sample[sample.any(axis=1)][:, sample.any(axis=0)]  # without padding
    is_zero = sample == 0
    if sample.size < ELEMENTS_MIN or (zeros := is_zero.mean()) < ZEROS_SHARE_MIN:
        return False
    # A diagonal, a band or a triangle changes at most twice in a row.
    changes = np.diff(is_zero).sum(axis=1).mean()
    if changes <= max(2, CHANGES_MIN * 2 * zeros * (1 - zeros) * sample.shape[1]):
        return False
    # On a quantizer's grid, other values repeat about as often as zero does.
    return bool(max(_ties(sample), _ties(sample.T)) < TIES_PER_ZERO_MAX * zeros)


def _ties(sample: Floats) -> float:
    """The share of nonzero weights that have the size of the next one."""
    sizes = np.abs(sample[sample != 0])
    return float(np.mean(sizes[1:] == sizes[:-1]))
