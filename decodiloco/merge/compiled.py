"""Merge v1 on tiles of any length, in compiled code: the same bits as `tensor_numpy`.

Importing this module compiles the kernels or loads them from the cache; see `kernel_loading`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from decodiloco.exact import BLOCK_ELEMENTS, Doubles, Floats
from decodiloco.merge import matrix_kernels  # noqa: F401 (loaded with the others)
from decodiloco.merge.kernels import step_elements, sum_blocks, sum_short_block
from decodiloco.store.formats.bf16 import from_bf16

EncodedElements = npt.NDArray[np.float32] | npt.NDArray[np.uint16]
"""float32 values, or bf16 bit patterns."""


def sum_tile(
    parts: Sequence[EncodedElements],
    scales: Doubles,
    unit_scales: Doubles,
    momentum: Floats,
    out: Floats,
    table: Doubles,
) -> None:
    """Write out = Σ scales_m x_m, and one row of sums per block to `table`.

    `parts` are the x_m. The columns of `table` are ‖x_m‖² for each m and ‖out‖²; with
    `unit_scales`, S = Σ unit_scales_m x_m: <S, S> and each <x_m, S>; with `momentum` h: <h, h> and
    each <x_m, h>. `unit_scales` and `momentum` may be empty.
    """
    whole = len(out) // BLOCK_ELEMENTS * BLOCK_ELEMENTS
    if whole:
        addresses = np.array([part.ctypes.data for part in parts], np.uint64)
        sum_blocks(addresses, parts[0].itemsize, scales, unit_scales, momentum, out, table)
    if whole < len(out):
        rests: npt.NDArray[Any] = np.array([part[whole:] for part in parts])
        rests = from_bf16(rests) if rests.dtype == np.uint16 else rests
        sum_short_block(rests, scales, unit_scales, momentum[whole:], out[whole:], table[-1])


def step_tile(
    parameter: Floats,
    momentum: Floats | None,
    gradient: Floats,
    factor: float,
    rates: tuple[float, float],
    stepped: Floats,
) -> bool:
    """Take the outer step on `factor` x gradient; return whether all new parameters are finite.

    Writes the new parameter to `stepped` and the new momentum over `gradient`. `rates` are lr and
    mu as float32 values. `decodiloco.merge.outer.outer_step_tile` is the definition.
    """
    if factor == 0.0:
        gradient.fill(0.0)  # a product would keep the signs of zeros
        factor = 1.0
    # Adding -0.0 changes no value, whereas 0.0 would turn a gradient of -0.0 into 0.0.
    before = np.full(len(gradient), -0.0, np.float32) if momentum is None else momentum
    return bool(step_elements(parameter, before, gradient, stepped, np.float32(factor), *rates))
