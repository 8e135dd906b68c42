"""Merge v1 on tiles of any length, in compiled code: the same bits as `tensor_numpy`.

Importing this module compiles the kernels or loads them from the cache; see `kernel_loading`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from decodiloco.exact import BLOCK_ELEMENTS, Doubles, Floats
from decodiloco.merge.kernels import step_elements, sum_blocks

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

    def sum_whole(blocks: Sequence[Any], moving: Floats, total: Floats, rows: Doubles) -> None:
        addresses = np.array([each.ctypes.data for each in blocks], np.uint64)
        sum_blocks(addresses, blocks[0].itemsize, scales, unit_scales, moving, total, rows)

    whole = len(out) // BLOCK_ELEMENTS * BLOCK_ELEMENTS
    if whole:
        blocks = [part[:whole] for part in parts]
        sum_whole(blocks, momentum[:whole], out[:whole], table)
    if whole < len(out):
        total = np.empty(BLOCK_ELEMENTS, np.float32)
        rest = [_pad_to_block(part[whole:]) for part in parts]
        moving = _pad_to_block(momentum[whole:]) if len(momentum) else momentum
        sum_whole(rest, moving, total, table[-1:])
        out[whole:] = total[: len(out) - whole]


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
    before = np.full(len(gradient), -0.0, np.float32) if momentum is None else momentum
    return bool(step_elements(parameter, before, gradient, stepped, np.float32(factor), *rates))


def _pad_to_block(part: Any) -> Any:
    """Fill the last block with zeros, which change no sum."""
    block = np.zeros(BLOCK_ELEMENTS, part.dtype)
    block[: len(part)] = part
    return block
