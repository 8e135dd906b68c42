"""Block quantization to q4 and q2, with levels fitted to the data."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from decodiloco.store.formats.bf16 import BF16_NAN, BF16_NORMAL_MIN, from_bf16, to_bf16
from decodiloco.store.formats.quantization import (
    SCALE_BYTES,
    SCALE_MAX,
    BlockQuantizer,
    Bytes,
    Floats,
    _pad_to_blocks,
    _read_scales,
)


@dataclass(frozen=True, slots=True)
class FittedQuantizer(BlockQuantizer):
    """A codec whose codes select one of `levels`, which fit a Gaussian of deviation `unit`."""

    levels: tuple[int, ...]
    unit: float

    def _encode_blocks(self, flat: Floats) -> Bytes:
        rows = _pad_to_blocks(flat, self.elements).astype(np.float64)
        levels = np.array(self.levels, np.float64)
        with np.errstate(all="ignore"):
            guess = np.sqrt((rows * rows).mean(1, keepdims=True)) / self.unit
            codes = np.searchsorted((levels[1:] + levels[:-1]) / 2, rows / guess).astype(np.uint8)
            fit = (rows * levels[codes]).sum(1) / (levels[codes] ** 2).sum(1)
            scale_bits = to_bf16(np.abs(fit).astype(np.float32))
        scale_bits[~(scale_bits <= SCALE_MAX)] = BF16_NAN
        scale_bits[scale_bits < BF16_NORMAL_MIN] = 0
        codes[~(from_bf16(scale_bits) > 0)] = 0
        shifts = np.arange(0, 8, self.bits, dtype=np.uint8)
        packed = (codes.reshape(len(rows), -1, len(shifts)) << shifts).sum(2, dtype=np.uint8)
        return np.concatenate([scale_bits.view(np.uint8).reshape(-1, SCALE_BYTES), packed], axis=1)

    def _decode_blocks(self, payload: Bytes, out: Floats) -> None:
        padding = np.zeros(-len(payload) % self.block_bytes, np.uint8)
        table = np.concatenate([payload, padding]).reshape(-1, self.block_bytes)
        shifts = np.arange(0, 8, self.bits, dtype=np.uint8)
        codes = (table[:, SCALE_BYTES:, None] >> shifts) & (len(self.levels) - 1)
        levels = np.array(self.levels, np.float32)[codes].reshape(len(table), -1)
        out[:] = (levels * _read_scales(table) + np.float32(0)).reshape(-1)[: len(out)]


_HALF = (6, 18, 30, 44, 58, 75, 96, 127)
Q4 = FittedQuantizer(64, 4, (*(-level for level in reversed(_HALF)), *_HALF), 46.5)
Q2 = FittedQuantizer(128, 2, (-10, -3, 3, 10), 6.62)
