"""Converts between float32 and bf16, which is the upper 16 bits of a float32."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

BF16_NAN = 0x7FC0  # the quiet NaN
BF16_NORMAL_MIN = 0x0080  # 2^-126; below it a machine that flushes to zero would decode otherwise


def to_bf16(flat: npt.NDArray[np.float32]) -> npt.NDArray[np.uint16]:
    """The bf16 bit patterns of these values, rounded half to even.

    Adding 0x7FFF and the lowest kept bit carries into the upper half exactly when rounding goes
    up; the largest values carry into infinity, as they should. NaN stays NaN: its rounding might
    carry into zero, so its quiet bit is set instead.
    """
    bits = flat.view(np.uint32)
    rounded = bits >> np.uint32(16)  # in place from here on: new arrays cost more than the sums
    rounded &= np.uint32(1)
    rounded += bits
    rounded += np.uint32(0x7FFF)
    rounded >>= np.uint32(16)
    is_nan = np.isnan(flat)
    if is_nan.any():
        rounded = np.where(is_nan, bits >> np.uint32(16) | np.uint32(0x40), rounded)
    return rounded.astype(np.uint16)


def from_bf16(bits: npt.NDArray[np.uint16]) -> npt.NDArray[np.float32]:
    """The exact float32 values of these bf16 bit patterns."""
    wide = bits.astype(np.uint32)
    return np.left_shift(wide, 16, out=wide).view(np.float32)
