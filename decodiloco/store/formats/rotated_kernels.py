"""Compiled loops of q4 and q2, which give the same bits as `rotated`; see `codec_loading`.

Importing this module compiles the loops or loads them from the cache, and compares them with the
definition. The cache holds the constants of `rotated`; only a change to this file renews it.
"""

from __future__ import annotations

import numpy as np
from llvmlite import ir
from numba import njit, types
from numba.core import cgutils
from numba.extending import intrinsic

from decodiloco.exact import BLOCK_ELEMENTS
from decodiloco.process.jit import compile_cached
from decodiloco.store.formats.bf16 import BF16_NAN, BF16_NORMAL_MIN
from decodiloco.store.formats.quantization import SCALE_BYTES
from decodiloco.store.formats.rotated import (
    BLOCK,
    EXPONENT_MAX,
    EXPONENT_MIN,
    NORM,
    PEAK_BITS,
    Q2,
    Q4,
    SCALE_MAX,
    SIGNS,
)

_INT8 = ir.IntType(8)
_INT16 = ir.IntType(16)
_INT32 = ir.IntType(32)
_FLOAT = ir.FloatType()
_DOUBLE = ir.DoubleType()
_SUMMED_BLOCKS = BLOCK_ELEMENTS // BLOCK
_PIECE_LANES = 16  # of int16: a register of AVX2; and of int8: a table for a shuffle
_PIECE_STARTS = range(0, BLOCK, _PIECE_LANES)
_BYTES, _SHORTS, _FLOATS = (ir.VectorType(item, _PIECE_LANES) for item in (_INT8, _INT16, _FLOAT))


def _lanes(item, count=BLOCK):
    return ir.VectorType(item, count)


def _constant(item, values):
    return _lanes(item, len(values))([int(value) for value in values])


class _BlockBuilder:
    """Emits LLVM code for one block, which it handles in pieces: vectors of 16 lanes."""

    def __init__(self, builder, quantizer):
        self.builder = builder
        self.quantizer = quantizer
        self.code_bytes = quantizer.block_bytes - SCALE_BYTES

    def offset(self, address, size):
        return self.builder.add(address, address.type(size))

    def load(self, address, kind):
        return self.builder.load(self.builder.inttoptr(address, kind.as_pointer()), align=1)

    def store(self, value, address):
        self.builder.store(value, self.builder.inttoptr(address, value.type.as_pointer()), align=1)

    def call(self, name, result, argument):
        kind = ir.FunctionType(result, [argument.type])
        function = cgutils.get_or_insert_function(self.builder.module, kind, f"llvm.{name}")
        return self.builder.call(function, [argument])

    def pick(self, vector, lanes):
        return self.builder.shuffle_vector(vector, vector, _constant(_INT32, lanes))

    def broadcast(self, scalar):
        single = self.builder.insert_element(
            _lanes(scalar.type, 1)(ir.Undefined), scalar, _INT32(0)
        )
        return self.pick(single, [0] * _PIECE_LANES)

    def dot(self, pairs):
        """The sum of the products of pairs of pieces, which fits into int32, as float64."""
        build = self.builder
        wide = _lanes(_INT32, _PIECE_LANES)
        even = range(0, _PIECE_LANES, 2)
        odd = range(1, _PIECE_LANES, 2)
        totals = _lanes(_INT32, len(even))(0)
        for left, right in pairs:
            products = build.mul(build.sext(left, wide), build.sext(right, wide))
            # x86 has one instruction for these products and the sums of neighbours.
            neighbours = build.add(self.pick(products, even), self.pick(products, odd))
            totals = build.add(totals, neighbours)
        total = self.call(f"vector.reduce.add.v{len(even)}i32", _INT32, totals)
        return build.sitofp(total, _DOUBLE)

    def hadamard(self, pieces):
        """Yields the pieces of H x. It finishes one half before the other, to stay in registers."""
        build = self.builder
        if len(pieces) > 1:
            pairs = list(zip(pieces, pieces[len(pieces) // 2 :], strict=False))
            sums = [build.add(*pair) for pair in pairs]
            differences = [build.sub(*pair) for pair in pairs]
            yield from self.hadamard(sums)
            yield from self.hadamard(differences)
            return
        (piece,) = pieces
        for stage in range(_PIECE_LANES.bit_length() - 1):
            partners = self.pick(piece, [lane ^ 1 << stage for lane in range(_PIECE_LANES)])
            signs = _constant(_INT16, [(-1) ** (lane >> stage & 1) for lane in range(_PIECE_LANES)])
            piece = build.add(partners, build.mul(piece, signs))
        yield piece

    def levels_of(self, codes):
        """The signed levels of a piece of codes, as int16."""
        build = self.builder
        levels = self.quantizer.levels
        signed = [*levels, *(-level for level in levels)]
        table = _constant(_INT8, signed + [0] * (_PIECE_LANES - len(signed)))
        found = table.type(ir.Undefined)
        # LLVM turns this loop into one shuffle of bytes, where the CPU has one.
        for lane in map(_INT32, range(_PIECE_LANES)):
            level = build.extract_element(table, build.extract_element(codes, lane))
            found = build.insert_element(found, level, lane)
        return build.sext(found, _SHORTS)

    def codes_of(self, rotated):
        """The codes of the levels that are nearest to a piece."""
        build = self.builder
        is_negative = build.icmp_signed("<", rotated, _SHORTS(0))
        magnitudes = build.select(is_negative, build.neg(rotated), rotated)
        codes = build.select(is_negative, _SHORTS(len(self.quantizer.levels)), _SHORTS(0))
        for border in self.quantizer.borders:
            # -1 above the border. Given a comparison, LLVM would narrow each result to bytes.
            above = build.ashr(build.sub(_SHORTS(border), magnitudes), _SHORTS(15))
            codes = build.sub(codes, above)
        return build.trunc(codes, _BYTES)

    def load_levels(self, source):
        """The pieces of signed levels for a block's codes."""
        build = self.builder
        bits = self.quantizer.bits
        pieces = []
        for first in _PIECE_STARTS:
            plane, byte = divmod(first, self.code_bytes)
            packed = self.load(self.offset(source, byte), _BYTES)
            codes = build.and_(build.lshr(packed, _BYTES(plane * bits)), _BYTES(2**bits - 1))
            pieces.append(self.levels_of(codes))
        return pieces

    def store_codes(self, pieces, target):
        """Packs the pieces of codes into bytes, in the layout that `rotated` describes."""
        build = self.builder
        packed = dict.fromkeys(range(0, self.code_bytes, _PIECE_LANES), _BYTES(0))
        for first, codes in zip(_PIECE_STARTS, pieces, strict=True):
            plane, byte = divmod(first, self.code_bytes)
            shifted = build.shl(codes, _BYTES(plane * self.quantizer.bits))
            packed[byte] = build.or_(packed[byte], shifted)
        for byte, piece in packed.items():
            self.store(piece, self.offset(target, byte))

    def flip(self, piece, first):
        """Multiplies the piece that begins at lane `first` by its signs in D."""
        return self.builder.mul(piece, _constant(_INT16, SIGNS[first : first + _PIECE_LANES]))

    def rounded_product(self, piece, factor):
        product = self.builder.fmul(piece, self.broadcast(factor))
        return self.call(f"rint.v{_PIECE_LANES}f32", _FLOATS, product)

    def encode(self, source, target, factor):
        """Stores the codes of a block and returns its scale, as `encode_blocks` of `rotated`."""
        build = self.builder
        values = (self.load(self.offset(source, 4 * first), _FLOATS) for first in _PIECE_STARTS)
        whole = [self.rounded_product(piece, factor) for piece in values]
        integers = (build.fptosi(piece, _SHORTS) for piece in whole)
        norm = self.call("sqrt.f64", _DOUBLE, self.dot((piece, piece) for piece in integers))
        gain = build.fptrunc(build.fdiv(_DOUBLE(NORM), norm), _FLOAT)
        normed = (build.fptosi(self.rounded_product(piece, gain), _SHORTS) for piece in whole)
        rotated = list(self.hadamard(list(map(self.flip, normed, _PIECE_STARTS, strict=True))))
        self.store_codes(map(self.codes_of, rotated), target)
        levels = self.load_levels(target)
        along = self.dot(zip(rotated, levels, strict=True))
        fit = build.fdiv(along, self.dot((piece, piece) for piece in levels))
        exact_factor = build.fmul(build.fpext(factor, _DOUBLE), build.fpext(gain, _DOUBLE))
        stretched = build.fmul(_DOUBLE(self.quantizer.stretch), fit)
        return build.fdiv(stretched, build.fmul(_DOUBLE(BLOCK), exact_factor))

    def decode(self, source, target, scale):
        """Stores the values s D H l of a block. The result only fits the signature of `encode`."""
        build = self.builder
        levels = self.load_levels(source)
        for first, piece in zip(_PIECE_STARTS, self.hadamard(levels), strict=True):
            integers = build.sitofp(self.flip(piece, first), _FLOATS)
            values = build.fmul(integers, self.broadcast(scale))
            self.store(build.fadd(values, _FLOATS(0.0)), self.offset(target, 4 * first))
        return _DOUBLE(0.0)


def _block_intrinsic(emit, quantizer):
    """A function of the source's address, the target's address and a float32."""

    @intrinsic
    def on_block(_context, _source, _target, _number):
        def generate(_context, builder, _signature, arguments):
            return emit(_BlockBuilder(builder, quantizer), *arguments)

        return types.float64(types.intp, types.intp, types.float32), generate

    return on_block


_encode_q4 = _block_intrinsic(_BlockBuilder.encode, Q4)
_encode_q2 = _block_intrinsic(_BlockBuilder.encode, Q2)
_decode_q4 = _block_intrinsic(_BlockBuilder.decode, Q4)
_decode_q2 = _block_intrinsic(_BlockBuilder.decode, Q2)


@intrinsic
def _peak_exponent(_context, _source):
    """The biased exponent of the largest magnitude in the block at an address."""

    def generate(_context, builder, _signature, arguments):
        block = _BlockBuilder(builder, Q4)
        wide = _lanes(_INT32)
        magnitudes = builder.and_(block.load(arguments[0], wide), wide(0x7FFFFFFF))
        peak = block.call(f"vector.reduce.smax.v{BLOCK}i32", _INT32, magnitudes)
        return builder.lshr(peak, _INT32(23))

    return types.int32(types.intp), generate


@intrinsic
def _subtract(_context, _base, _live, _target, _growth, _rounding):
    """Stores base - live of one block at `target`, and records how the magnitudes have changed.

    `growth` has three vectors of 16 lanes: how many elements grew, the largest gain and the largest
    loss. A change is |live| - rounding |base|.
    """

    def generate(_context, build, _signature, arguments):
        base_at, live_at, target, growth, rounding = arguments
        block = _BlockBuilder(build, Q4)
        floats = _lanes(_FLOAT, _PIECE_LANES)
        wide = _lanes(_INT32, _PIECE_LANES)
        factor = block.broadcast(rounding)
        offsets = [target.type(4 * lane) for lane in range(0, BLOCK, _PIECE_LANES)]
        places = [build.add(growth, offset) for offset in offsets[:3]]
        grown, gain, loss = map(block.load, places, (wide, floats, floats), strict=False)
        for offset in offsets:
            base = block.load(build.add(base_at, offset), floats)
            live = block.load(build.add(live_at, offset), floats)
            block.store(build.fsub(base, live), build.add(target, offset))
            before = block.call(f"fabs.v{_PIECE_LANES}f32", floats, base)
            after = block.call(f"fabs.v{_PIECE_LANES}f32", floats, live)
            change = build.fsub(after, build.fmul(before, factor))
            grown = build.add(grown, build.zext(build.fcmp_ordered(">", change, floats(0)), wide))
            drop = build.fneg(change)
            gain = build.select(build.fcmp_ordered(">", change, gain), change, gain)
            loss = build.select(build.fcmp_ordered(">", drop, loss), drop, loss)
        for value, place in zip((grown, gain, loss), places, strict=True):
            block.store(value, place)

    return types.void(*(types.intp,) * 4, types.float32), generate


def _in_place(emit):
    """A function that combines the block at one address with that at another, and the signs."""

    @intrinsic
    def on_blocks(_context, _target, _source):
        def generate(_context, build, _signature, arguments):
            block = _BlockBuilder(build, Q4)
            floats = _lanes(_FLOAT)
            values = (block.load(address, floats) for address in arguments)
            block.store(emit(build, *values, floats(SIGNS.astype(float).tolist())), arguments[0])

        return types.void(types.intp, types.intp), generate

    return on_blocks


_add_flipped = _in_place(
    lambda build, values, held, signs: build.fadd(values, build.fmul(held, signs))
)
_flip_error = _in_place(
    lambda build, values, sent, signs: build.fmul(build.fsub(values, sent), signs)
)


def _table(item, is_input=False):
    return types.Array(item, 2, "C", readonly=is_input, aligned=False)


@njit(inline="always")
def _encode_block(source, bits, table, block):
    """Encodes the values at address `source` into row `block` of `table`."""
    target = np.intp(table.ctypes.data) + block * table.strides[0] + SCALE_BYTES
    exponent = _peak_exponent(source)
    if EXPONENT_MIN <= exponent <= EXPONENT_MAX:
        factor = np.uint32((PEAK_BITS + 2 * 127 - exponent) << 23).view(np.float32)
        if bits == 4:
            scale = _encode_q4(source, target, factor)
        else:
            scale = _encode_q2(source, target, factor)
        wide = int(np.float32(scale).view(np.uint32))
        scale_bits = (wide + 0x7FFF + (wide >> 16 & 1)) >> 16  # as `to_bf16` rounds
    else:
        for column in range(table.shape[1]):
            table[block, column] = 0
        scale_bits = BF16_NAN if exponent > EXPONENT_MAX else 0
    table[block, 0] = scale_bits & 0xFF
    table[block, 1] = scale_bits >> 8


@njit(inline="always")
def _decode_block(table, block, bits, target):
    """Decodes row `block` of `table` to address `target`. Returns whether its scale is valid."""
    source = np.intp(table.ctypes.data) + block * table.strides[0] + SCALE_BYTES
    scale_bits = np.int64(table[block, 0]) | np.int64(table[block, 1]) << 8
    scale = np.uint32(scale_bits << 16).view(np.float32)
    if bits == 4:
        _decode_q4(source, target, scale)
    else:
        _decode_q2(source, target, scale)
    return scale_bits == 0 or scale_bits == BF16_NAN or BF16_NORMAL_MIN <= scale_bits <= SCALE_MAX


@compile_cached([types.void(_table(types.float32, True), types.intp, _table(types.uint8))])
def encode_blocks(rows, bits, table):
    """See `RotatedQuantizer.encode_blocks`."""
    for block in range(len(rows)):
        _encode_block(np.intp(rows.ctypes.data) + block * rows.strides[0], bits, table, block)


@compile_cached([types.boolean(_table(types.uint8, True), types.intp, _table(types.float32))])
def decode_blocks(table, bits, rows):
    """Decodes as `RotatedQuantizer.decode_blocks` does. Returns False at an invalid scale."""
    is_valid = True
    block = 0
    while is_valid and block < len(rows):
        target = np.intp(rows.ctypes.data) + block * rows.strides[0]
        is_valid = _decode_block(table, block, bits, target)
        block = block + 1
    return is_valid


_SUMMED = types.float64[::1]
_INPUTS = *(_table(types.float32, True),) * 2, _table(types.uint8, True), types.intp, types.float32
_OUTPUTS = _table(types.uint8), _SUMMED, _table(types.uint8), _table(types.float32), _SUMMED


@compile_cached([types.void(*_INPUTS, *_OUTPUTS)])
def _code_differences(base, live, residuals, bits, rounding, table, squares, lost, scratch, level):
    """Encodes base - live + residuals into `table`, and what that loses into `lost`, as q4.

    `squares` gets the sum of squares of each group of `_SUMMED_BLOCKS` decoded blocks. `scratch`
    has rows for the values of one group, as many for the decoded values, and one for the growth.
    """
    count = _SUMMED_BLOCKS
    size = 4 * BLOCK
    values_at = np.intp(scratch.ctypes.data)
    sent_at = values_at + count * size
    growth_at = values_at + 2 * count * size
    for first in range(0, len(base), count):
        for row in range(count):
            offset = (first + row) * size
            base_at = np.intp(base.ctypes.data) + offset
            live_at = np.intp(live.ctypes.data) + offset
            _subtract(base_at, live_at, values_at + row * size, growth_at, rounding)
            for block in range(first + row, len(residuals), len(base)):
                _decode_block(residuals, block, 4, sent_at)
                _add_flipped(values_at + row * size, sent_at)
        for row in range(count):
            _encode_block(values_at + row * size, bits, table, first + row)
        for row in range(count):
            _decode_block(table, first + row, bits, sent_at + row * size)
            _flip_error(values_at + row * size, sent_at + row * size)
        for row in range(count if len(lost) else 0):
            _encode_block(values_at + row * size, 4, lost, first + row)
        for row in range(count // 2):  # the halving tree of `exact.SquareSum`
            lower = scratch[count + row]
            upper = scratch[count + count // 2 + row]
            sums = level[row * BLOCK :]
            for lane in range(BLOCK):
                sums[lane] = np.float64(lower[lane]) ** 2 + np.float64(upper[lane]) ** 2
        half = len(level) // 2
        while half:
            rest = level[half:]
            for lane in range(half):
                level[lane] += rest[lane]
            half //= 2
        squares[first // count] = level[0]


def code_differences(base, live, residuals, bits, rounding, table, squares, lost):
    """A learner's pass over whole blocks of `squares`; see `learner.tensors.delta`.

    `residuals` has any number of valid tables, one after another, and `lost` may have no rows.
    Returns the elements' growth.
    """
    scratch = np.empty((2 * _SUMMED_BLOCKS + 1, BLOCK), np.float32)
    scratch[-1] = 0
    level = np.empty(BLOCK_ELEMENTS // 2)
    _code_differences(base, live, residuals, bits, rounding, table, squares, lost, scratch, level)
    grown, gain, loss = scratch[-1].reshape(-1, _PIECE_LANES)[:3]
    return int(grown.view(np.int32).sum()), float(gain.max()), float(loss.max())


def _check_against_definition(quantizer):
    """Guards the run's bits against a compiler that errs on this CPU."""
    rows = np.sin(np.arange(8 * BLOCK, dtype=np.float32) ** 2).reshape(-1, BLOCK)
    tables = np.empty((2, len(rows), quantizer.block_bytes), np.uint8)
    decoded = np.empty((2, *rows.shape), np.float32)
    quantizer.encode_blocks(rows, tables[0])
    quantizer.decode_blocks(tables[0], decoded[0])
    encode_blocks(rows, quantizer.bits, tables[1])
    decode_blocks(tables[0], quantizer.bits, decoded[1])
    if any(defined.tobytes() != compiled.tobytes() for defined, compiled in (tables, decoded)):
        raise ArithmeticError(f"the loops of q{quantizer.bits} differ from their definition")


_check_against_definition(Q4)
_check_against_definition(Q2)
