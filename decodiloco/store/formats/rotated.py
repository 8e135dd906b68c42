"""The codecs q4 and q2: blocks are rotated, then quantized to levels that fit a Gaussian.

A block of 256 elements is a bf16 scale s and one code per element; a tensor's last block is padded
with zeros. A code is a sign bit above an index into `levels`. Byte j of n holds the codes j, j + n,
... from its low bits up. With the signed levels l, the Hadamard matrix H and the fixed signs D,

    x = s D H l.

D H l is an integer of 15 bits and s has 8, so x is exact in float32 on any machine. Encoding works
on integers too, whose sums do not depend on their order. This numpy code is the definition;
`rotated_kernels` gives the same bits. Error texts are recorded on the tape.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from decodiloco.store.formats import codec_loading
from decodiloco.store.formats.bf16 import BF16_NAN, to_bf16
from decodiloco.store.formats.quantization import (
    SCALE_BYTES,
    Bytes,
    Floats,
    pad_to_blocks,
    read_scales,
)

BLOCK = 256
BATCH_BLOCKS = 120  # numpy is fastest with these; a power of two makes transposing slow
LINE_ELEMENTS = 16  # of float32 in a cache line
SIGNS = 1 - 2 * (np.frombuffer(blake3(b"decodiloco signs 1").digest(BLOCK), np.int8) & 1)
SCALE_MAX = 0x7780  # 2^112: its product with any 15-bit integer is finite

# Biased float32 exponents of a block's largest magnitude.
EXPONENT_MIN = 127 - 100  # below: zeros. Above, subnormals round to 0, flushed or not.
EXPONENT_MAX = 127 + 111  # above: NaN
PEAK_BITS = 10  # the largest magnitude becomes 2^10 to 2^11, so that the squares sum up in int32
NORM = 2000  # of a block before its rotation, whose results then fit into int16


@dataclass(frozen=True, slots=True)
class RotatedQuantizer:
    """`levels` are the Lloyd-Max magnitudes for a Gaussian whose deviation is `deviation`.

    The scale of least error shrinks a block by its relative squared error, and error feedback sends
    that part a round late. `stretch` undoes this.
    """

    bits: int
    levels: tuple[int, ...]
    deviation: float
    stretch: float = 1.0
    elements: int = BLOCK

    @property
    def block_bytes(self) -> int:
        return SCALE_BYTES + BLOCK * self.bits // 8

    @property
    def borders(self) -> tuple[int, ...]:
        """The midpoints between the levels, for a deviation of NORM."""
        return tuple(int(sum(pair) / 2 / self.deviation * NORM) for pair in pairwise(self.levels))

    def encoded_bytes(self, elements: int) -> int:
        """The encoded size of this many elements, starting at a block boundary."""
        return -(-elements // BLOCK) * self.block_bytes

    def encode(self, flat: Floats) -> Bytes:
        """Quantizes the values in blocks: with the compiled loops if loaded, else with numpy."""
        block_count = -(-len(flat) // BLOCK)  # rounded up
        table = np.empty((block_count, self.block_bytes), np.uint8)
        kernels = codec_loading.codec_kernels_for(len(flat))
        # The compiled loops take all full blocks at once, so that only the last one is padded.
        batch = BATCH_BLOCKS if kernels is None else max(1, len(flat) // BLOCK)
        for first in range(0, len(table), batch):
            rows = pad_to_blocks(flat[first * BLOCK : (first + batch) * BLOCK], BLOCK)
            out = table[first : first + batch]
            if kernels is None:
                self.encode_blocks(rows, out)
            else:
                kernels.encode_blocks(rows, self.bits, out)
        return table.reshape(-1)

    def decode(self, payload: Bytes, elements: int) -> Floats:
        """The values of these blocks. Raises ValueError for a wrong length or an invalid scale."""
        if len(payload) != self.encoded_bytes(elements):
            raise ValueError(f"{len(payload)} bytes for {elements} elements")
        table = payload.reshape(-1, self.block_bytes)
        rows = _aligned_rows(len(table))
        kernels = codec_loading.codec_kernels_for(elements)
        # The compiled loop only reports an invalid scale; the numpy code raises the error for it.
        if kernels is None or not kernels.decode_blocks(table, self.bits, rows):
            for first in range(0, len(table), BATCH_BLOCKS):
                batch = slice(first, first + BATCH_BLOCKS)
                self.decode_blocks(table[batch], rows[batch])
        return rows.reshape(-1)[:elements]

    def encode_blocks(self, rows: Floats, table: Bytes) -> None:
        """Quantizes each row x of 256 values to a row of `table`: a bf16 scale s, then the codes.

        With the Hadamard matrix H and the fixed signs D: v = rint(2^k x), g = NORM / |v| and
        w = H D rint(g v), whose root mean square is NORM. Each w takes its nearest level l, and
        s = stretch (w . l) / (l . l) / (256 2^k g).
        """
        # Round to integers v. The float32 exponent of a row's largest magnitude determines k.
        exponents = (rows.view(np.int32) & 0x7FFFFFFF).max(axis=1) >> 23
        is_coded = (exponents >= EXPONENT_MIN) & (exponents <= EXPONENT_MAX)
        factors = np.ldexp(1.0, np.where(is_coded, PEAK_BITS + 127 - exponents, 0))
        scaled = np.where(is_coded[:, None], rows, 0) * factors.astype(np.float32)[:, None]
        whole = np.rint(scaled)
        # Scale to the length NORM, and rotate: the elements of w are nearly Gaussian.
        squares = np.square(whole.astype(np.int32)).sum(axis=1, dtype=np.int32)
        gains = (NORM / np.sqrt(np.maximum(squares, 1))).astype(np.float32)
        integers = np.rint(whole * gains[:, None]).astype(np.int16) * SIGNS
        rotated = _hadamard(integers.T.copy())  # a block is a column from here on
        # The index of the nearest level is the number of midpoints below the magnitude.
        magnitudes = np.abs(rotated)
        indices = np.zeros(rotated.shape, np.uint8)
        for border in self.borders:
            indices += magnitudes > border
        levels = np.array(self.levels, np.int32).take(indices)
        # The scale is the least-squares fit of the levels to w, with the factors above undone.
        along = (magnitudes * levels).sum(axis=0, dtype=np.int32)
        fit = along / (levels * levels).sum(axis=0, dtype=np.int32)
        scale_bits = to_bf16((self.stretch * fit / (BLOCK * factors * gains)).astype(np.float32))
        scale_bits[exponents > EXPONENT_MAX] = BF16_NAN
        # A code is a sign bit above the index. Several codes are shifted into each byte.
        codes = indices | (rotated < 0) * np.uint8(len(self.levels))
        planes = codes.reshape(8 // self.bits, -1, len(rows)) << self._shifts()
        table[:, :SCALE_BYTES] = scale_bits.view(np.uint8).reshape(-1, SCALE_BYTES)
        table[:, SCALE_BYTES:] = np.bitwise_or.reduce(planes).T

    def decode_blocks(self, table: Bytes, rows: Floats) -> None:
        """Decodes each row of `table` into `rows`: looks up the levels, rotates back and scales."""
        scales = read_scales(table, SCALE_MAX)
        codes = (table[:, SCALE_BYTES:].T.copy() >> self._shifts()) & (2**self.bits - 1)
        levels = np.array([*self.levels, *(-level for level in self.levels)], np.int16)
        integers = _hadamard(levels.take(codes).reshape(BLOCK, -1)) * SIGNS[:, None]
        np.multiply(integers.T, scales, out=rows)
        rows += np.float32(0)  # turns -0.0 into 0.0

    def _shifts(self) -> Bytes:
        return np.arange(0, 8, self.bits, dtype=np.uint8)[:, None, None]


def _aligned_rows(count: int) -> Floats:
    """Empty blocks that begin on a cache line; the merge sums these a quarter faster."""
    flat = np.empty(count * BLOCK + LINE_ELEMENTS, np.float32)
    first = -flat.ctypes.data // flat.itemsize % LINE_ELEMENTS
    return flat[first : first + count * BLOCK].reshape(count, BLOCK)


def _hadamard(columns: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """The fast Walsh-Hadamard transform of each column. It overwrites its argument.

    This is the product with H[i, j] = (-1)^popcount(i & j). Each stage splits the rows into groups,
    and replaces the two halves of each group by their sum and their difference.
    """
    other = np.empty_like(columns)
    for stage in range(BLOCK.bit_length() - 1):
        pairs = columns.reshape(2**stage, 2, -1)
        out = other.reshape(2**stage, 2, -1)
        np.add(pairs[:, 0], pairs[:, 1], out=out[:, 0])
        np.subtract(pairs[:, 0], pairs[:, 1], out=out[:, 1])
        columns, other = other, columns
    return columns


Q4 = RotatedQuantizer(
    bits=4, levels=(6, 18, 31, 44, 59, 76, 97, 127), deviation=46.75, stretch=1.0095
)
Q2 = RotatedQuantizer(bits=2, levels=(3, 10), deviation=6.625, stretch=1.125)
