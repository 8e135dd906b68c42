"""Matrix products and inverses with the same bits on any CPU, BLAS and number of threads.

A BLAS adds in an order of its own. Integers in float64 are exact up to 2^53, so the order does not
matter if both factors are rounded to integers that are small enough. The numpy code is the
definition; `has_kernels` takes compiled loops with the same bits.
"""

from __future__ import annotations

import math

import numpy as np

from decodiloco.exact import Doubles, Floats

FLOAT64_BITS = 53  # float64 holds integers of this many bits exactly


def to_integers(
    matrix: Floats | Doubles, bits: int, has_kernels: bool = False
) -> tuple[Doubles, float]:
    """The matrix rounded to integers of at most 2^bits, and their unit, a power of two."""
    integers = np.empty_like(matrix, np.float64)
    if has_kernels:
        from decodiloco.merge.kernels import round_scaled

        flat = matrix.ravel("K")
        return integers, round_scaled(
            flat, flat.view(f"i{flat.itemsize}"), bits, integers.ravel("K")
        )
    _, exponent = math.frexp(max(float(matrix.max()), -float(matrix.min())))
    factor = math.ldexp(1.0, bits - exponent)
    np.rint(np.multiply(matrix, factor, integers, dtype=np.float64), out=integers)
    return integers, 1 / factor


def product(left: Doubles, right: Doubles, has_kernels: bool = False) -> Doubles:
    """The exact product of both after rounding: to 23 bits if each sum has 33 to 128 terms."""
    bits = (FLOAT64_BITS - (len(right) - 1).bit_length()) // 2
    left, left_unit = to_integers(left, bits, has_kernels)
    right, right_unit = to_integers(right, bits, has_kernels)
    return (left @ right) * (left_unit * right_unit) + 0.0  # a BLAS may give either zero


def inverse(matrix: Doubles, has_kernels: bool = False) -> Doubles:
    """Inverts by elementwise Gauss-Jordan steps. A positive definite matrix needs no pivoting."""
    table = matrix.copy()
    if has_kernels:
        from decodiloco.merge.kernels import invert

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
