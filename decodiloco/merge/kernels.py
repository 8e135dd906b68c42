"""Compiled kernels: sums over the blocks of several deltas, the outer step, and its patch.

A block is a table of 16 rows. The first four levels of its tree add up the columns, lane by lane,
so any vector width gives the same sums. The loops take one slice of it at a time: one cache line
from each even row, or from each odd row. Its rows are unrolled here in Python and written as LLVM
vectors, so sums stay in registers; LLVM splits the vectors as the CPU needs. A slice's rows compete
for one set of the cache, so each is read only once, into a contiguous copy in float64.

Slower alternatives, as multiples of the time: no such copies 1.5 to 2.0 (4 float32 deltas, AVX2).
Measured without them: no prefetch 2.8 (8 float32 deltas); a few lines per row prefetched 1.0 to
2.2; a whole block prefetched 1.1 to 1.25 (16 float32 deltas). Streaming stores were not tried: they
need whole cache lines, and tensors begin anywhere in a blob.

Every kernel gives the same bits as the numpy code that it names.
"""

from __future__ import annotations

import math
from itertools import batched
from typing import Any

import numpy as np
from llvmlite import ir
from numba import njit, types
from numba.core import cgutils
from numba.extending import intrinsic

from decodiloco.exact import BLOCK_ELEMENTS
from decodiloco.process.jit import JIT_OPTIONS, compile_cached

# These three describe a block as the table that the module's docstring explains.
ROWS = 16
ROW_ELEMENTS = BLOCK_ELEMENTS // ROWS
LANES = 16  # one cache line of float32
SLICE_ROWS = range(ROWS // 2)  # the even or the odd ones
SLICE_ELEMENTS = len(SLICE_ROWS) * LANES
SUMMED_ROWS = 2  # at a time: their totals take 8 of the 16 registers of AVX2
SLICE_STRIDE = 2 * ROW_ELEMENTS  # from one even row to the next
# Rows that are a power of two apart compete for one set of the cache, so a copy pads them.
PADDED_ROW_ELEMENTS = ROW_ELEMENTS + LANES
LINE_BYTES = 64  # one cache line, which is what a prefetch loads
_PREFETCH_READ, _PREFETCH_L2, _PREFETCH_DATA = 0, 2, 1  # arguments of `llvm.prefetch`

_INT64, _INT32 = ir.IntType(64), ir.IntType(32)
_ADDRESS = types.intp
_FLOAT64_BYTES = 8
_FLOAT32_BYTES = 4
_COPY_BYTES = SLICE_ELEMENTS * _FLOAT64_BYTES
_SUMS_BYTES = LANES * _FLOAT64_BYTES


def input_array(item: Any) -> Any:
    return types.Array(item, 1, "C", readonly=True)


def output_array(item: Any) -> Any:
    return types.Array(item, 1, "C")


FLOAT32_INPUT = input_array(types.float32)


class _VectorBuilder:
    """Emits LLVM code on vectors of `lanes` float32 or float64 values."""

    def __init__(self, context, builder, lanes):
        self.context = context
        self.builder = builder
        self.lanes = lanes
        self.float32 = ir.VectorType(ir.FloatType(), lanes)
        self.float64 = ir.VectorType(ir.DoubleType(), lanes)

    def address_of(self, kind, array):
        data = self.context.make_array(kind)(self.context, self.builder, array).data
        return self.builder.ptrtoint(data, _INT64)

    def length_of(self, kind, array):
        return self.context.make_array(kind)(self.context, self.builder, array).nitems

    def offset(self, address, count, size):
        """The address plus `count` times `size` bytes."""
        count = _INT64(count) if isinstance(count, int) else count
        return self.builder.add(address, self.builder.mul(count, _INT64(size)))

    def load(self, address, kind, align):
        return self.builder.load(self.builder.inttoptr(address, kind.as_pointer()), align=align)

    def store(self, value, address, align):
        pointer = self.builder.inttoptr(address, value.type.as_pointer())
        self.builder.store(value, pointer, align=align)

    def load_float32(self, address):
        return self.load(address, self.float32, _FLOAT32_BYTES)

    def load_float64(self, address):
        return self.load(address, self.float64, _FLOAT64_BYTES)

    def load_bf16(self, address):
        """bf16 bits as float32 values, whose upper halves they are."""
        bits = self.load(address, ir.VectorType(ir.IntType(16), self.lanes), 2)
        wide = ir.VectorType(ir.IntType(32), self.lanes)
        upper = self.builder.shl(self.builder.zext(bits, wide), wide([16] * self.lanes))
        return self.builder.bitcast(upper, self.float32)

    def to_float64(self, vector):
        return self.builder.fpext(vector, self.float64)

    def to_float32(self, vector):
        return self.builder.fptrunc(vector, self.float32)

    def broadcast(self, scalar):
        """A vector with this value in every lane."""
        kind = ir.VectorType(scalar.type, self.lanes)
        first = self.builder.insert_element(kind(ir.Undefined), scalar, _INT32(0))
        zeros = ir.VectorType(_INT32, self.lanes)([0] * self.lanes)
        return self.builder.shuffle_vector(first, kind(ir.Undefined), zeros)

    def multiply_add(self, x, y, total):
        """x y + total. x y of float32 values is exact: fused or not, the bits are the same."""
        kind = ir.FunctionType(self.float64, [self.float64] * 3)
        name = f"llvm.fmuladd.v{self.lanes}f64"
        function = cgutils.get_or_insert_function(self.builder.module, kind, name)
        return self.builder.call(function, [x, y, total])

    def sum_rows(self, factors, rows=SLICE_ROWS):
        """Σ x y over the rows, in the order of the tree; `factors(row)` returns x and y.

        Halving rows until one is left adds the sum of the even rows to that of the odd ones.
        """
        if len(rows) == 2:
            x, y = factors(rows[0])
            return self.multiply_add(x, y, self.builder.fmul(*factors(rows[1])))
        even = self.sum_rows(factors, rows[::2])
        return self.builder.fadd(even, self.sum_rows(factors, rows[1::2]))

    def store_or_add(self, value, address, odd):
        """Store the sum of the even rows, or add that of the odd rows to it."""
        with self.builder.if_else(self.builder.trunc(odd, ir.IntType(1))) as (then, otherwise):
            with then:
                both = self.builder.fadd(self.load_float64(address), value)
                self.store(both, address, _FLOAT64_BYTES)
            with otherwise:
                self.store(value, address, _FLOAT64_BYTES)

    def prefetch(self, address, size):
        """Prefetch `size` bytes; addresses outside the array do no harm."""
        pointer = ir.IntType(8).as_pointer()
        kind = ir.FunctionType(ir.VoidType(), [pointer, _INT32, _INT32, _INT32])
        prefetch = self.builder.module.declare_intrinsic("llvm.prefetch", [pointer], kind)
        hints = [_INT32(hint) for hint in (_PREFETCH_READ, _PREFETCH_L2, _PREFETCH_DATA)]
        for line in range(0, size, LINE_BYTES):
            to = self.builder.inttoptr(self.offset(address, line, 1), pointer)
            self.builder.call(prefetch, [to, *hints])


class _SliceBuilder(_VectorBuilder):
    """Emits code on slices, which are given by their addresses."""

    def __init__(self, context, builder):
        super().__init__(context, builder, LANES)

    def load_copy(self, copy, row):
        return self.load_float64(self.offset(copy, row * LANES, _FLOAT64_BYTES))

    def store_copy(self, doubles, copy, row):
        self.store(doubles, self.offset(copy, row * LANES, _FLOAT64_BYTES), _FLOAT64_BYTES)

    def add_products(self, left, right, sums, odd):
        """Add the products of the float64 copies of two slices to the column sums."""
        total = self.sum_rows(lambda row: (self.load_copy(left, row), self.load_copy(right, row)))
        self.store_or_add(total, sums, odd)


@intrinsic
def _widen(typing, x, item, first, ahead, copy, sums, odd):
    """Copies the slice at element `first` of x to `copy`, and adds its x² to the column `sums`.

    It prefetches from element `ahead` on. `item` has the type of x: float32, or uint16 for bf16.
    """
    item_bytes = item.bitwidth // 8

    def code(context, builder, signature, arguments):
        x, _, first, ahead, copy, sums, odd = arguments
        v = _SliceBuilder(context, builder)
        load = v.load_bf16 if item == types.uint16 else v.load_float32
        source = v.offset(x, first, item_bytes)

        def copy_row(row):
            doubles = v.to_float64(load(v.offset(source, row * SLICE_STRIDE, item_bytes)))
            v.store_copy(doubles, copy, row)
            return doubles, doubles

        v.prefetch(v.offset(x, ahead, item_bytes), SLICE_ELEMENTS * item_bytes)
        v.store_or_add(v.sum_rows(copy_row), sums, odd)

    return types.none(_ADDRESS, item, first, ahead, _ADDRESS, _ADDRESS, odd), code


@intrinsic
def _prefetch(typing, address):
    """Prefetches as many float32 values as a slice has."""

    def code(context, builder, signature, arguments):
        _SliceBuilder(context, builder).prefetch(arguments[0], SLICE_ELEMENTS * _FLOAT32_BYTES)

    return types.none(_ADDRESS), code


@intrinsic
def _weighted_sum(typing, deltas, scales, out, copy, sums, odd):
    """Writes a slice of y = Σ scales_m x_m, rounded once, to `copy` and, unless None, to `out`.

    The float64 copies of the x_m follow each other from `deltas` on. It adds y² to the column
    `sums`. The rows of `out` are padded.
    """
    has_out = out != types.none

    def code(context, builder, signature, arguments):
        deltas, scales, out, copy, sums, odd = arguments
        v = _SliceBuilder(context, builder)
        count = v.length_of(signature.args[1], scales)
        scales = v.address_of(signature.args[1], scales)
        initial = v.float64([-0.0] * LANES)  # 0.0 would turn a sum of -0.0 into 0.0
        for rows in batched(SLICE_ROWS, SUMMED_ROWS, strict=True):
            totals = {row: cgutils.alloca_once_value(builder, initial) for row in rows}
            with cgutils.for_range(builder, count) as loop:
                delta = v.offset(deltas, loop.index, _COPY_BYTES)
                at_scale = v.offset(scales, loop.index, _FLOAT64_BYTES)
                scale = v.broadcast(v.load(at_scale, ir.DoubleType(), _FLOAT64_BYTES))
                for row, total in totals.items():
                    x = v.load_copy(delta, row)
                    builder.store(v.multiply_add(scale, x, builder.load(total)), total)
            for row, total in totals.items():
                y = v.to_float32(builder.load(total))
                v.store_copy(v.to_float64(y), copy, row)
                if has_out:
                    at = v.offset(out, 2 * row * PADDED_ROW_ELEMENTS, _FLOAT32_BYTES)
                    v.store(y, at, _FLOAT32_BYTES)
        v.add_products(copy, copy, sums, odd)

    return types.none(_ADDRESS, scales, _ADDRESS if has_out else out, _ADDRESS, _ADDRESS, odd), code


@intrinsic
def _dot(typing, left, right, sums, odd):
    """Adds the products of two copied slices to the column `sums`. These are addresses."""

    def code(context, builder, signature, arguments):
        _SliceBuilder(context, builder).add_products(*arguments)

    return types.none(_ADDRESS, _ADDRESS, _ADDRESS, odd), code


@njit(**JIT_OPTIONS)
def _halve(values, size):
    """Adds the upper half to the lower half until `size` values are left: levels of a tree."""
    half = len(values) // 2
    while half >= size:
        upper = values[half:]  # an index that might be negative would not be vectorized
        for i in range(half):
            values[i] += upper[i]
        half //= 2


@njit(**JIT_OPTIONS)
def _reduce_lanes(lanes):
    """Sums a power of two of values by halving, in place."""
    _halve(lanes, 1)
    return lanes[0]


@njit(inline="always")
def _address(array, index):
    """The address of an element or a row. The caller must keep the array alive."""
    return np.intp(array.ctypes.data) + index * array.strides[0]


@njit(inline="always")
def _compare(slices, sums, odd):
    """Adds the products of the last slice with each other one to the entries after `sums`."""
    count = len(slices) - 1
    for index in range(count):
        to = sums + (1 + index) * _SUMS_BYTES
        _dot(_address(slices, index), _address(slices, count), to, odd)


@njit(**JIT_OPTIONS)
def _sum_block(start, addresses, item_bytes, scales, unit_scales, momentum, out, scratch):
    """Fills the scratch arrays of `sum_blocks` for the block that begins at element `start`.

    While the even rows of a block are summed, its odd rows are prefetched in sequence, and then
    the even rows of the next block: reading distant rows side by side is slow.
    """
    slices, lanes, rows = scratch
    count = len(addresses)
    last = _address(slices, count)
    group_bytes = (count + 1) * _SUMS_BYTES
    for odd in range(2):
        for column in range(len(lanes)):
            first = start + odd * ROW_ELEMENTS + column * LANES
            done = column * SLICE_ELEMENTS
            ahead = start + (BLOCK_ELEMENTS if odd else ROW_ELEMENTS)
            ahead += done // ROW_ELEMENTS * SLICE_STRIDE + done % ROW_ELEMENTS
            sums = _address(lanes, column)
            for index in range(count):
                x = np.intp(addresses[index])
                copy = _address(slices, index)
                to = sums + index * _SUMS_BYTES
                if item_bytes == 2:
                    _widen(x, np.uint16(0), first, ahead, copy, to, odd)
                else:
                    _widen(x, np.float32(0), first, ahead, copy, to, odd)
            _prefetch(_address(out, start + odd * BLOCK_ELEMENTS // 2 + done))
            g = _address(rows, odd) + column * LANES * _FLOAT32_BYTES
            _weighted_sum(_address(slices, 0), scales, g, last, sums + count * _SUMS_BYTES, odd)
            if len(unit_scales):  # S, <S, S> and <x_m, S>: see `direction.DirectionSummer`
                sums += group_bytes
                _weighted_sum(_address(slices, 0), unit_scales, None, last, sums, odd)
                _compare(slices, sums, odd)
            if len(momentum):
                sums += group_bytes
                _widen(_address(momentum, 0), np.float32(0), first, ahead, last, sums, odd)
                _compare(slices, sums, odd)


_SUMMED = *(input_array(types.float64),) * 2, FLOAT32_INPUT, output_array(types.float32)


@compile_cached(
    [types.none(input_array(types.uint64), types.int64, *_SUMMED, types.float64[:, ::1])]
)
def sum_blocks(addresses, item_bytes, scales, unit_scales, momentum, out, table):
    """`compiled.sum_tile` for whole blocks."""
    entries = table.shape[1]
    # The float64 copy of a slice of each delta, and a last one for out, S and the momentum in turn.
    slices = np.empty((len(addresses) + 1, SLICE_ELEMENTS))
    lanes = np.empty((ROW_ELEMENTS // LANES, entries * LANES))  # the column sums of each entry
    rows = np.empty((ROWS, PADDED_ROW_ELEMENTS), np.float32)  # a block of out
    scratch = slices, lanes, rows
    for block in range(len(out) // BLOCK_ELEMENTS):
        start = block * BLOCK_ELEMENTS
        _sum_block(start, addresses, item_bytes, scales, unit_scales, momentum, out, scratch)
        for row in range(ROWS):
            target = out[start + row * ROW_ELEMENTS :]
            for at in range(ROW_ELEMENTS):
                target[at] = rows[row, at]
        _halve(lanes.reshape(-1), entries * LANES)
        for entry in range(entries):
            table[block, entry] = _reduce_lanes(lanes[0, entry * LANES : (entry + 1) * LANES])


@njit(**JIT_OPTIONS)
def _empty_lanes(size):
    """Scratch for a tree of so many values: the next power of two."""
    return np.empty(1 << math.frexp(size - 1.0)[1])


@njit(**JIT_OPTIONS)
def _short_dot(x, y, lanes):
    """<x, y>, summed as one tree in the scratch array `lanes`."""
    for at in range(len(x)):
        lanes[at] = np.float64(x[at]) * y[at]
    lanes[len(x) :] = 0.0
    return _reduce_lanes(lanes)


@compile_cached([types.float64(input_array(types.float64), input_array(types.float64))])
def tree_dot(left, right):
    """`tree_sum(left * right)`."""
    return _short_dot(left, right, _empty_lanes(len(left)))


@njit(**JIT_OPTIONS)
def _short_sum(parts, scales, out, lanes):
    """Writes out = Σ scales_m parts_m for less than a block, and returns ‖out‖²."""
    lanes[:] = -0.0
    for index in range(len(parts)):
        for at in range(len(out)):
            lanes[at] += scales[index] * parts[index, at]
    for at in range(len(out)):
        out[at] = lanes[at]
    return _short_dot(out, out, lanes)


@compile_cached([types.none(types.float32[:, ::1], *_SUMMED, types.float64[::1])])
def sum_short_block(parts, scales, unit_scales, momentum, out, row):
    """`compiled.sum_tile` for less than a block. Most tensors are far less: biases and gains."""
    count = len(parts)
    unit_sum = np.empty_like(out)
    lanes = _empty_lanes(len(out))
    row[count] = _short_sum(parts, scales, out, lanes)
    if len(unit_scales):
        row[count + 1] = _short_sum(parts, unit_scales, unit_sum, lanes)
    if len(momentum):
        row[2 * count + 2] = _short_dot(momentum, momentum, lanes)
    for index in range(count):
        row[index] = _short_dot(parts[index], parts[index], lanes)
        if len(unit_scales):
            row[count + 2 + index] = _short_dot(parts[index], unit_sum, lanes)
        if len(momentum):
            row[2 * count + 3 + index] = _short_dot(parts[index], momentum, lanes)


def _make_step(lanes):
    """Makes a kernel for the outer step on elements [first, last), `lanes` at a time.

    The kernel returns 0, or NaN if a new parameter is not finite.

    b' = f32(μ b + g), d = f32(g + μ b'), θ' = f32(θ - η d); see `outer.outer_step_tile`.
    """

    @intrinsic
    def step(typing, first, last, parameter, momentum, gradient, stepped, factor, rate, decay):
        signature = types.float32(
            first, last, parameter, momentum, gradient, stepped, factor, rate, decay
        )

        def code(context, builder, signature, arguments):
            v = _VectorBuilder(context, builder, lanes)
            first, last, *arrays, factor, rate, decay = arguments
            starts = [v.address_of(*pair) for pair in zip(signature.args[2:6], arrays, strict=True)]
            factor = v.broadcast(factor)
            mu = v.broadcast(decay)
            minus_lr = v.broadcast(builder.fneg(rate))
            check = cgutils.alloca_once_value(builder, v.float32([0.0] * lanes))
            with cgutils.for_range_slice(builder, first, last, _INT64(lanes)) as (i, _):
                at_p, at_b, at_g, at_stepped = (v.offset(at, i, _FLOAT32_BYTES) for at in starts)
                g = v.to_float64(builder.fmul(v.load_float32(at_g), factor))
                b = v.to_float32(v.multiply_add(mu, v.to_float64(v.load_float32(at_b)), g))
                d = v.to_float32(v.multiply_add(mu, v.to_float64(b), g))
                p = v.to_float64(v.load_float32(at_p))
                p = v.to_float32(v.multiply_add(minus_lr, v.to_float64(d), p))
                v.store(b, at_g, _FLOAT32_BYTES)
                v.store(p, at_stepped, _FLOAT32_BYTES)
                # p * 0 is NaN exactly if p is not finite, which tests it without a branch.
                zero_or_nan = builder.fmul(p, v.float32([0.0] * lanes))
                builder.store(builder.fadd(builder.load(check), zero_or_nan), check)
            total = ir.FloatType()(0.0)
            for lane in range(lanes):
                lane_check = builder.extract_element(builder.load(check), _INT32(lane))
                total = builder.fadd(total, lane_check)
            return total

        return signature, code

    return step


_step_lanes = _make_step(LANES)
_step_one = _make_step(1)

_STEP_ELEMENTS = [
    types.boolean(
        FLOAT32_INPUT, FLOAT32_INPUT, output_array(types.float32), output_array(types.float32),
        types.float32, types.float64, types.float64,
    )
]  # fmt: skip


@compile_cached(_STEP_ELEMENTS)
def step_elements(parameter, momentum, gradient, stepped, factor, rate, decay):
    """Takes the outer step of `compiled.step_tile`; returns whether all parameters are finite."""
    count = len(parameter)
    whole = count - count % LANES
    arrays = parameter, momentum, gradient, stepped
    check = _step_lanes(0, whole, *arrays, factor, rate, decay)
    check += _step_one(whole, count, *arrays, factor, rate, decay)
    return check == 0.0


_TILES = output_array(types.float32), FLOAT32_INPUT


@compile_cached([types.none(*_TILES, kind) for kind in (input_array(types.uint16), types.none)])
def to_step(tile, before, residual):
    """Replaces the stepped parameters by their change plus the residual, as `patch.to_step`."""
    for at in range(len(tile)):
        step = tile[at] - before[at]
        if residual is not None:
            step += np.uint32(np.uint32(residual[at]) << 16).view(np.float32)
        tile[at] = step


@compile_cached([types.boolean(*_TILES, FLOAT32_INPUT, output_array(types.uint16))])
def to_version(tile, before, decoded, lost):
    """Replaces the change by the new version, and writes the residual, as `patch.to_version`.

    A residual that is NaN is not rounded as by `to_bf16`, but then V' is not finite either.
    """
    is_finite = True
    for at in range(len(tile)):
        bits = np.float32(tile[at] - decoded[at]).view(np.uint32)
        version = before[at] + decoded[at]
        # Rounds to bf16, half to even: the lowest bit that is kept breaks the tie.
        lost[at] = np.uint32(bits + 0x7FFF + (bits >> 16 & 1)) >> 16
        tile[at] = version
        is_finite &= abs(version) < np.float32(np.inf)
    return is_finite
