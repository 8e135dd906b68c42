"""Block quantization to int8 and int4.

A block is a bf16 scale followed by one two's-complement integer code per element; int4 puts the
first of two codes in the low nibble. A tensor's last block may be shorter. Scale and code have at
most 8 significant bits each, so their product is exact in float32 on any machine. A block with a
non-finite element has scale NaN and decodes to all NaN. Error texts are recorded on the tape.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from decodiloco.store.formats.bf16 import BF16_NAN, BF16_NORMAL_MIN, from_bf16, to_bf16

SCALE_BYTES = 2
SCALE_MAX = 0x7B80  # 2^120: its product with any 8-bit code is finite
BATCH_ELEMENTS = 1 << 18  # a multiple of both block sizes; buffers of this size stay in cache

Floats = npt.NDArray[np.float32]
Bytes = npt.NDArray[np.uint8]

_LOWER = np.uint8(15)
_SHIFT = np.uint8(4)
_BYTE_VALUES = np.arange(256, dtype=np.uint8)
_NIBBLES = np.stack([_BYTE_VALUES & 15, _BYTE_VALUES >> 4], 1)
_CODE_PAIRS = (_NIBBLES ^ 8).astype(np.float32) - np.float32(8)
_PACKED_CODE_PAIRS = _CODE_PAIRS.view(np.uint64).reshape(256)
"""Lookup table from a byte to its two int4 codes, as two float32 values packed in a uint64."""


@dataclass(frozen=True, slots=True)
class BlockQuantizer:
    """A codec in which `elements` values of `bits` bits each share one scale."""

    elements: int
    bits: int

    @property
    def code_max(self) -> int:
        """The code of a block's largest magnitude."""
        return int(2 ** (self.bits - 1)) - 1

    @property
    def block_bytes(self) -> int:
        """The size of a full block."""
        return SCALE_BYTES + self.elements * self.bits // 8

    def encoded_bytes(self, elements: int) -> int:
        """The encoded size of this many elements, starting at a block boundary."""
        full, rest = divmod(elements, self.elements)
        tail = SCALE_BYTES + -(-rest * self.bits // 8) if rest else 0
        return full * self.block_bytes + tail

    def encode(self, flat: Floats) -> Bytes:
        """Quantizes the values x block by block, each to a scale s and integer codes q.

        s = bf16(max|x| / code_max) and q = clip(rint(x / s), ±code_max); ties round to even.
        """
        out = np.empty(self.encoded_bytes(len(flat)), np.uint8)
        for start in range(0, len(flat), BATCH_ELEMENTS):
            part = flat[start : start + BATCH_ELEMENTS]
            first = self.encoded_bytes(start)
            size = self.encoded_bytes(len(part))
            out[first : first + size] = self._encode_blocks(part).reshape(-1)[:size]
        return out

    def decode(self, payload: Bytes, elements: int) -> Floats:
        """Decodes quantized blocks: each value is exactly its code times its block's scale.

        Raises ValueError for a wrong length or an invalid block.
        """
        if len(payload) != self.encoded_bytes(elements):
            raise ValueError(f"{len(payload)} bytes for {elements} elements")
        out = np.empty(elements, np.float32)
        for start in range(0, elements, BATCH_ELEMENTS):
            count = min(BATCH_ELEMENTS, elements - start)
            first = self.encoded_bytes(start)
            part = payload[first : first + self.encoded_bytes(count)]
            self._decode_blocks(part, out[start : start + count])
        return out

    def _encode_blocks(self, flat: Floats) -> Bytes:
        """Quantizes the values, and returns a row of bytes for each block: scale, then codes.

        The scale maps a block's largest magnitude to `code_max`. A scale that is too large becomes
        NaN and one that is too small becomes 0; the codes of such blocks are zeros.
        """
        rows = pad_to_blocks(flat, self.elements)
        peaks = np.maximum(rows.max(axis=1, initial=-np.inf), -rows.min(axis=1, initial=np.inf))
        # In a block of zeros the maximum may be -0.0, whose bits would count as too large below.
        peaks = np.abs(peaks)
        with np.errstate(all="ignore"):
            scale_bits = to_bf16(np.divide(peaks, self.code_max, dtype=np.float32))
        scale_bits[~(scale_bits <= SCALE_MAX)] = BF16_NAN  # includes infinity
        scale_bits[scale_bits < BF16_NORMAL_MIN] = 0
        scales = from_bf16(scale_bits)
        usable = (scales > 0)[:, None]
        with np.errstate(all="ignore"):
            quotients = rows / np.where(usable, scales[:, None], np.float32(1))
        rounded = np.where(usable, np.clip(np.rint(quotients), -self.code_max, self.code_max), 0)
        codes = rounded.astype(np.int8).view(np.uint8)
        if self.bits == 4:  # two codes share a byte, the first in its low half
            codes = np.bitwise_or(codes[:, ::2] & _LOWER, codes[:, 1::2] << _SHIFT)
        return np.concatenate([scale_bits.view(np.uint8).reshape(-1, SCALE_BYTES), codes], axis=1)

    def _decode_blocks(self, payload: Bytes, out: Floats) -> None:
        """Writes the values of the full blocks to `out`, then those of a shorter last block."""
        full = len(out) // self.elements
        rest = len(out) - full * self.elements
        size = full * self.block_bytes
        if full:
            table = payload[:size].reshape(full, self.block_bytes)
            values = out[: full * self.elements].reshape(full, self.elements)
            np.multiply(self._read_codes(table), read_scales(table), out=values)
        if rest:
            tail = payload[None, size:]
            ends_in_half_byte = self.bits == 4 and rest % 2 == 1
            if ends_in_half_byte and int(tail[0, -1]) >> 4:
                raise ValueError("a half of a byte that belongs to no element is not zero")
            out[full * self.elements :] = (self._read_codes(tail) * read_scales(tail))[0, :rest]

    def _read_codes(self, table: Bytes) -> Floats | npt.NDArray[np.int8]:
        codes = table[:, SCALE_BYTES:]
        if self.bits == 8:
            return np.ascontiguousarray(codes).view(np.int8)
        return _PACKED_CODE_PAIRS[codes].view(np.float32)


def pad_to_blocks(flat: Floats, width: int) -> Floats:
    """One row per block; the last row is padded with zeros."""
    padding = -len(flat) % width
    if padding:
        flat = np.concatenate([flat, np.zeros(padding, np.float32)])
    return flat.reshape(-1, width)


def read_scales(table: Bytes, scale_max: int = SCALE_MAX) -> Floats:
    """Reads the bf16 scale at the start of each row of `table`, as a column of float32.

    The encoder writes only 0, NaN, or a normal number up to `scale_max`; others raise ValueError.
    """
    scale_bits = np.ascontiguousarray(table[:, :SCALE_BYTES]).view(np.uint16)
    valid = (scale_bits == 0) | (scale_bits == BF16_NAN)
    valid |= (scale_bits >= BF16_NORMAL_MIN) & (scale_bits <= scale_max)
    if not valid.all():
        invalid = int(scale_bits[~valid][0])
        raise ValueError(f"a block's scale is 0x{invalid:04x}: none that is written")
    return from_bf16(scale_bits)


INT8 = BlockQuantizer(elements=256, bits=8)
INT4 = BlockQuantizer(elements=64, bits=4)
