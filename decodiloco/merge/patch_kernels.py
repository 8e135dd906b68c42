"""The loops of `decodiloco.merge.patch` in compiled code, with the same bits."""

from __future__ import annotations

import numpy as np
from numba import types

from decodiloco.merge.kernels import FLOAT32_INPUT, input_array, output_array
from decodiloco.process.jit import compile_cached

_TILES = output_array(types.float32), FLOAT32_INPUT


@compile_cached([types.none(*_TILES, each) for each in (input_array(types.uint16), types.none)])
def to_step(tile, before, residual):
    for at in range(len(tile)):
        step = tile[at] - before[at]
        if residual is not None:
            step += np.uint32(np.uint32(residual[at]) << 16).view(np.float32)
        tile[at] = step


@compile_cached([types.boolean(*_TILES, FLOAT32_INPUT, output_array(types.uint16))])
def to_version(tile, before, decoded, lost):
    """A residual that is NaN is not rounded as by `to_bf16`, but then V' is not finite either."""
    is_finite = True
    for at in range(len(tile)):
        bits = np.float32(tile[at] - decoded[at]).view(np.uint32)
        version = before[at] + decoded[at]
        lost[at], tile[at] = np.uint32(bits + 0x7FFF + (bits >> 16 & 1)) >> 16, version
        is_finite &= abs(version) < np.float32(np.inf)
    return is_finite
