"""Canonical arithmetic, "merge v1": the same bits on any CPU and with any number of threads.

- A product of two float32 values is computed in float64, where it is exact, so a fused
  multiply-add gives the same bits.
- A sum over contributions runs in the order of learner ids.
- A sum over elements is a fixed tree of elementwise additions. numpy's reductions are not used:
  their order is unspecified.

This numpy code is the definition; the compiled kernels must give the same digests.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from fractions import Fraction

import numpy as np
import numpy.typing as npt

BLOCK_ELEMENTS = 16_384  # summed as one tree, so this size is part of the definition
# How much of a tensor is processed at once: float64 buffers of this size stay in cache (measured).
TILE_ELEMENTS = 16 * BLOCK_ELEMENTS

Floats = npt.NDArray[np.float32]
Doubles = npt.NDArray[np.float64]


def to_float32(value: float) -> float:
    """Round to the nearest float32, ties to even; return it as a Python float."""
    return float(np.float32(value))


def normalize_weights(weights: Sequence[Fraction]) -> tuple[float, ...]:
    """w_m / Σ w as an exact ratio, rounded to float64 and then to float32."""
    unit = math.lcm(*[weight.denominator for weight in weights])
    wholes = [weight.numerator * (unit // weight.denominator) for weight in weights]
    total = sum(wholes)
    assert total > 0 and min(wholes) >= 0, "weights must be >= 0 and not all zero"
    return tuple(np.array([whole / total for whole in wholes], np.float32).tolist())


def ordered_sum(values: Iterable[float]) -> float:
    """Add float64 values one after another, rounding each time.

    Python's `sum` compensates for rounding, so it gives other bits.
    """
    total = 0.0
    for value in values:
        total += value
    return total


def tree_sum(values: Doubles) -> float:
    """Sum float64 values by halving.

    The values are padded with zeros to a power of two; then the upper half is added to the lower
    half until one value is left.
    """
    return float(tree_sums(values))


def tree_sums(rows: Doubles) -> Doubles:
    """The same along the first axis of a table: the sum of each column."""
    size = _power_of_two(len(rows))
    if size != len(rows):
        rows = np.concatenate((rows, np.zeros((size - len(rows), *rows.shape[1:]))))
    while size := size // 2:
        rows = rows[:size] + rows[size:]
    total: Doubles = rows[0]
    return total


class DotSum:
    """The dot product Σ x_i y_i of two float32 tensors, accumulated tile by tile.

    Products are exact in float64. Each block of 16,384 elements, counted from the tensor's start
    and padded with zeros, is summed by a halving tree; `tree_sum` adds up the blocks.
    """

    __slots__ = ("_blocks", "_is_open")

    def __init__(self) -> None:
        self._blocks: list[Doubles] = []
        self._is_open = True

    def add_products(
        self, left: Floats | Doubles, right: Floats | Doubles, scratch: Doubles | None = None
    ) -> None:
        """Add a tile of both tensors; every tile but the last holds whole blocks.

        float64 arguments must hold float32 values. `scratch`: TILE_ELEMENTS to overwrite.
        """
        assert self._is_open, "a tile after one that ended within a block"
        size = len(left)
        blocks = -(-size // BLOCK_ELEMENTS)
        self._is_open = size == blocks * BLOCK_ELEMENTS
        width = BLOCK_ELEMENTS if blocks > 1 else _power_of_two(size)  # omits padding only
        products = np.empty(blocks * width) if scratch is None else scratch
        products = products[: blocks * width]
        np.multiply(left, right, out=products[:size], dtype=np.float64)
        products[size:] = 0.0
        columns = products if blocks == 1 else products.reshape(blocks, width).T
        self._blocks.append(np.array(tree_sums(columns), ndmin=1))

    def total(self) -> float:
        """The sum over all tiles."""
        return tree_sum(self.of_blocks())

    def of_blocks(self) -> Doubles:
        """The sum of each block."""
        return np.concatenate(self._blocks) if self._blocks else np.empty(0)


class SquareSum(DotSum):
    """The sum of squares of a float32 tensor, accumulated tile by tile.

    It is finite if and only if every element is: the square of a float32 is below 2^256, and no
    tensor has 2^700 elements.
    """

    __slots__ = ()

    def add(self, tile: Floats | Doubles, scratch: Doubles | None = None) -> None:
        """Add a tile; see `add_products`."""
        self.add_products(tile, tile, scratch)


def square_sum(array: Floats) -> float:
    """The sum of squares of a whole tensor; see SquareSum."""
    flat = array.reshape(-1)
    squares = SquareSum()
    with np.errstate(all="ignore"):  # NaN and infinity show in the result
        scratch = np.empty(TILE_ELEMENTS) if len(flat) > BLOCK_ELEMENTS else None
        for start in range(0, len(flat), TILE_ELEMENTS):
            squares.add(flat[start : start + TILE_ELEMENTS], scratch)
    return squares.total()


def checksum(parts: Iterable[Floats | int]) -> int:
    """The sum of all bit patterns, modulo 2^32. A part may be given by its own checksum."""
    sums = (x if isinstance(x, int) else x.view(np.uint32).sum(dtype=np.uint32) for x in parts)
    return sum(map(int, sums)) % 2**32


class WeightedSum:
    """Σ s_m x_m over contributions, tile by tile.

    s_m are float32 values, x_m float32 tiles. Products are exact in float64, are added in float64
    in the order of the contributions, and the sum is rounded once, to float32.
    """

    __slots__ = ("_doubles", "_scales", "_scratch", "_sum")

    def __init__(self, scales: Sequence[float], elements: int = TILE_ELEMENTS) -> None:
        assert scales and all(scale == to_float32(scale) for scale in scales)
        self._scales = tuple(scales)
        size = min(-(-elements // BLOCK_ELEMENTS) * BLOCK_ELEMENTS, TILE_ELEMENTS)
        self._sum, self._doubles, self._scratch = np.empty((3, size))

    def sum_tile(self, parts: Sequence[Floats], squares: Sequence[SquareSum], out: Floats) -> None:
        """Write the weighted sum of `parts` to `out`; add each part to its sum of squares."""
        total, doubles = self._sum[: len(out)], self._doubles[: len(out)]
        for index, (part, scale) in enumerate(zip(parts, self._scales, strict=True)):
            doubles[...] = part
            squares[index].add(doubles, self._scratch)
            if index == 0:
                np.multiply(doubles, scale, out=total)
            else:
                np.multiply(doubles, scale, out=doubles)
                np.add(total, doubles, out=total)
        out[...] = total


def _power_of_two(size: int) -> int:
    """The smallest power of two >= `size`; 1 for zero."""
    return 1 << max(0, size - 1).bit_length()
