"""Matrix products and inverses with the same bits on any CPU, BLAS and number of threads.

A BLAS adds in an order of its own. Integers in float64 are exact up to 2^53, so the order does not
matter if both factors are rounded to integers that are small enough. The numpy code is the
definition; `has_kernels` takes compiled loops with the same bits.
"""

from __future__ import annotations

import math

import numpy as np

from decodiloco.exact import Doubles, Floats, tree_sum

FLOAT64_BITS = 53  # float64 holds integers of this many bits exactly
PANEL_COLUMNS = 1024  # of a product at a time, so that its result stays in the cache


def to_integers(matrix: Floats | Doubles, bits: int) -> tuple[Doubles, float]:
    """The matrix rounded to integers of at most 2^bits, and their unit, a power of two."""
    integers = np.empty_like(matrix, np.float64)
    _, exponent = math.frexp(max(float(matrix.max()), -float(matrix.min())))
    factor = math.ldexp(1.0, bits - exponent)
    np.rint(np.multiply(matrix, factor, integers, dtype=np.float64), out=integers)
    return integers, 1 / factor


class RoundedMatrix:
    """The integers X of `to_integers` for a float32 matrix, and their `unit`."""

    def __init__(self, matrix: Floats, bits: int) -> None:
        self._matrix = matrix
        self._integers, self.unit = to_integers(matrix, bits)

    def gram(self) -> Doubles:
        """X Xᵀ."""
        return self._integers @ self._integers.T

    def multiply(self, weights: Doubles) -> None:
        """Replaces the matrix by `weights` @ X, which must be exact in float64."""
        for first in range(0, self._matrix.shape[1], PANEL_COLUMNS):
            panel = slice(first, first + PANEL_COLUMNS)
            self._matrix[:, panel] = weights @ self._integers[:, panel]
        self._matrix += np.float32(0)  # the sign of a sum of zeros depends on the BLAS


class CompiledRoundedMatrix:
    """`RoundedMatrix` in compiled loops, which round as they go and keep no integers."""

    def __init__(self, matrix: Floats, bits: int) -> None:
        from decodiloco.merge.matrix_kernels import rounding_factor

        self._matrix = matrix
        self._rows = np.ascontiguousarray(matrix)  # a copy if the matrix is a transposed view
        flat = self._rows.reshape(-1)
        self.unit: float = 1 / rounding_factor(flat, flat.view(np.int32), bits)

    def gram(self) -> Doubles:
        from decodiloco.merge.matrix_kernels import gram_of_rounded

        gram: Doubles = gram_of_rounded(self._rows, 1 / self.unit)
        return gram

    def multiply(self, weights: Doubles) -> None:
        from decodiloco.merge.matrix_kernels import multiply_rounded

        multiply_rounded(weights, self._rows, 1 / self.unit)
        if self._rows is not self._matrix:
            self._matrix[...] = self._rows


def product(left: Doubles, right: Doubles, has_kernels: bool = False) -> Doubles:
    """The exact product of both after rounding: to 23 bits if each sum has 33 to 128 terms."""
    bits = (FLOAT64_BITS - (len(right) - 1).bit_length()) // 2
    if has_kernels:
        from decodiloco.merge.matrix_kernels import product_of_rounded

        compiled: Doubles = product_of_rounded(left, right, bits)
        return compiled
    left, left_unit = to_integers(left, bits)
    right, right_unit = to_integers(right, bits)
    return (left @ right) * (left_unit * right_unit) + 0.0  # a BLAS may give either zero


def dot(left: Doubles, right: Doubles, has_kernels: bool = False) -> float:
    """The sum of the products of corresponding elements, in the order of `tree_sum`."""
    if has_kernels:
        from decodiloco.merge.kernels import tree_dot

        return float(tree_dot(left.ravel(), right.ravel()))
    return tree_sum((left * right).ravel())


def inverse(matrix: Doubles, has_kernels: bool = False) -> Doubles:
    """Inverts by elementwise Gauss-Jordan steps. A positive definite matrix needs no pivoting."""
    table = matrix.copy()
    if has_kernels:
        from decodiloco.merge.matrix_kernels import invert

        invert(table)
        return table
    for index in range(len(table)):
        column = table[:, index].copy()
        table[:, index] = 0.0
        table[index, index] = 1.0
        row = table[index] / column[index]
        table -= column[:, None] * row
        table[index] = row
    return table
