"""Compiled loops of `outer_steps.exact_matrices`, with the bits of its numpy code.

The products are of integers whose sums are exact in float64, so neither their order nor a fused
multiply-add changes a bit. A matrix is rounded PANEL_COLUMNS columns at a time, which stay in the
cache; a BLAS needs the whole matrix in float64, and copies it again for each product.
"""

from __future__ import annotations

import math

import numpy as np
from llvmlite import ir
from numba import njit, types
from numba.core import cgutils
from numba.extending import intrinsic

from decodiloco.exact import Doubles
from decodiloco.process.jit import JIT_OPTIONS, compile_cached

# A cell is the part of a product that is summed in registers: 12 of the 16 that AVX2 has.
CELL_ROWS = 6
CELL_COLUMNS = 8
PANEL_COLUMNS = 128

_INT64, _INT32 = ir.IntType(64), ir.IntType(32)
_CELL_ROW = ir.VectorType(ir.DoubleType(), CELL_COLUMNS)
_TABLE = types.float64[:, ::1]


@intrinsic
def _add_cell(typing, left, right, out, row, column, depth):
    """Adds the cell at `row` and `column` of left[:, :depth] @ right[:depth] to `out`."""

    def code(context, builder, signature, arguments):
        left, right, out = (context.make_array(_TABLE)(context, builder, a) for a in arguments[:3])
        row, column, depth = arguments[3:]

        def element(table, row, column):
            width = builder.extract_value(table.shape, 1)
            return builder.gep(builder.gep(table.data, [builder.mul(row, width)]), [column])

        def cell_row(table, row):
            return builder.bitcast(element(table, row, column), _CELL_ROW.as_pointer())

        kind = ir.FunctionType(_CELL_ROW, [_CELL_ROW] * 3)
        name = f"llvm.fmuladd.v{CELL_COLUMNS}f64"
        multiply_add = cgutils.get_or_insert_function(builder.module, kind, name)
        first_lane = ir.VectorType(_INT32, CELL_COLUMNS)([0] * CELL_COLUMNS)
        rows = [builder.add(row, _INT64(index)) for index in range(CELL_ROWS)]
        before = [builder.load(cell_row(out, row), align=8) for row in rows]
        totals = [cgutils.alloca_once_value(builder, value) for value in before]
        with cgutils.for_range(builder, depth) as loop:
            y = builder.load(cell_row(right, loop.index), align=8)
            for row, total in zip(rows, totals, strict=True):
                x = builder.load(element(left, row, loop.index))
                x = builder.insert_element(_CELL_ROW(ir.Undefined), x, _INT32(0))
                x = builder.shuffle_vector(x, x, first_lane)
                builder.store(builder.call(multiply_add, [x, y, builder.load(total)]), total)
        for row, total in zip(rows, totals, strict=True):
            builder.store(builder.load(total), cell_row(out, row), align=8)

    return types.none(_TABLE, _TABLE, _TABLE, types.int64, types.int64, types.int64), code


@njit(**JIT_OPTIONS)
def _padded_zeros(rows, columns):
    """A table of whole cells. A row is an odd number of cache lines, so rows share no cache set."""
    cells = -(-columns // CELL_COLUMNS) | 1
    return np.zeros((-(-rows // CELL_ROWS) * CELL_ROWS, cells * CELL_COLUMNS))


@compile_cached([f"float64(float{n}[::1], int{n}[::1], int64)" for n in (32, 64)])
def rounding_factor(values, patterns, bits):
    """The inverse of the unit of `exact_matrices.to_integers`. `patterns` are the values' bits."""
    # Without their signs, the patterns are ordered like the magnitudes, and LLVM vectorizes them.
    narrow = patterns.dtype.type
    largest = narrow(0)
    unsigned = np.iinfo(patterns.dtype).max
    for index in range(len(patterns)):
        largest = max(largest, narrow(patterns[index] & unsigned))
    _, exponent = math.frexp(np.full(1, largest, patterns.dtype).view(values.dtype)[0])
    return math.ldexp(1.0, bits - exponent)


@njit(**JIT_OPTIONS)
def _rounded_table(matrix, bits):
    """`exact_matrices.to_integers`, padded."""
    flat = matrix.reshape(-1)
    factor = rounding_factor(flat, flat.view(np.int64), bits)
    table = _padded_zeros(*matrix.shape)
    for row in range(len(matrix)):
        for column in range(matrix.shape[1]):
            table[row, column] = np.rint(matrix[row, column] * factor)
    return table, 1 / factor


@compile_cached([_TABLE(_TABLE, _TABLE, types.int64)])
def product_of_rounded(left, right, bits):
    """`exact_matrices.product`."""
    rows, columns = len(left), right.shape[1]
    left_integers, left_unit = _rounded_table(left, bits)
    right_integers, right_unit = _rounded_table(right, bits)
    integers = _padded_zeros(rows, columns)
    for column in range(0, columns, CELL_COLUMNS):
        for row in range(0, rows, CELL_ROWS):
            _add_cell(left_integers, right_integers, integers, row, column, len(right))
    product = np.empty((rows, columns))
    for row in range(rows):
        for column in range(columns):
            product[row, column] = integers[row, column] * (left_unit * right_unit) + 0.0
    return product


@njit(**JIT_OPTIONS)
def _round_panel(matrix, first, factor, panel):
    """Rounds the matrix's columns from `first` on, times `factor`. Returns how many there are."""
    width = min(PANEL_COLUMNS, matrix.shape[1] - first)
    for row in range(len(matrix)):
        source = matrix[row, first:]
        for column in range(width):
            panel[row, column] = np.rint(source[column] * factor)
    return width


@compile_cached(["float64[:, ::1](float32[:, ::1], float64)"])
def gram_of_rounded(matrix, factor):
    """X Xᵀ for X = rint(factor · matrix)."""
    size = len(matrix)
    panel = _padded_zeros(size, PANEL_COLUMNS)
    transposed = _padded_zeros(PANEL_COLUMNS, size)
    lower = _padded_zeros(size, size)
    for first in range(0, matrix.shape[1], PANEL_COLUMNS):
        width = _round_panel(matrix, first, factor, panel)
        for column in range(width):
            for row in range(size):
                transposed[column, row] = panel[row, column]
        for column in range(0, size, CELL_COLUMNS):
            for row in range(column - column % CELL_ROWS, size, CELL_ROWS):
                _add_cell(panel, transposed, lower, row, column, width)
    gram = np.empty((size, size))
    for row in range(size):
        for column in range(row + 1):
            gram[row, column] = gram[column, row] = lower[row, column]
    return gram


@compile_cached(["none(float64[:, ::1], float32[:, ::1], float64)"])
def multiply_rounded(weights, matrix, factor):
    """Replaces the matrix by weights @ rint(factor · matrix). Zeros are positive."""
    size = len(matrix)
    left = _padded_zeros(size, size)
    for row in range(size):
        for column in range(size):
            left[row, column] = weights[row, column]
    panel = _padded_zeros(size, PANEL_COLUMNS)
    result = _padded_zeros(size, PANEL_COLUMNS)
    for first in range(0, matrix.shape[1], PANEL_COLUMNS):
        width = _round_panel(matrix, first, factor, panel)
        for column in range(0, width, CELL_COLUMNS):
            for row in range(0, size, CELL_ROWS):
                _add_cell(left, panel, result, row, column, size)
        for row in range(size):
            target = matrix[row, first:]
            for column in range(width):
                target[column] = np.float32(result[row, column]) + np.float32(0)
                result[row, column] = 0.0


@compile_cached(["none(float64[:, ::1])"])
def invert(table: Doubles) -> None:
    """Inverts a matrix in place, as `exact_matrices.inverse`.

    Without fast-math, a product and a difference are never fused.
    """
    size = len(table)
    row = np.empty(size)
    for index in range(size):
        pivot = table[index, index]
        table[index, index] = 1.0
        for column in range(size):
            row[column] = table[index, column] / pivot
        for other in range(size):
            factor = table[other, index]
            for column in range(size):
                table[other, column] -= factor * row[column]
            # Zeroing it ahead of the loop, as numpy does, would stall the vector that loads it.
            table[other, index] = 0.0 - factor * row[index]
        for column in range(size):
            table[index, column] = row[column]
