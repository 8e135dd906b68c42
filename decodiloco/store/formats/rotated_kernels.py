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
from decodiloco.process.jit import compile_cached, compiles_for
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
# So many int16 fill a register of AVX-512 or AVX2, and so many int8 are a table for one shuffle.
_PIECE_LANES = 32 if compiles_for("avx512vbmi") else 16
_PIECE_STARTS = range(0, BLOCK, _PIECE_LANES)
_BYTES, _SHORTS, _FLOATS = (ir.VectorType(item, _PIECE_LANES) for item in (_INT8, _INT16, _FLOAT))


def _lanes(item, count=BLOCK):
    return ir.VectorType(item, count)


def _constant(item, values):
    return _lanes(item, len(values))([int(value) for value in values])


class _BlockBuilder:
    """Emits LLVM code for one block, which it handles in pieces: vectors that fit a register."""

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
        """Emits a dot product over pairs of int16 vectors, as float64. It must fit into int32."""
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
        """Emits the Walsh-Hadamard transform of a block, which is given and yielded as vectors.

        It recurses into the sums and the differences of the two halves, and finishes one before the
        other, so that the values stay in registers.
        """
        build = self.builder
        if len(pieces) > 1:
            pairs = list(zip(pieces, pieces[len(pieces) // 2 :], strict=False))
            sums = [build.add(*pair) for pair in pairs]
            differences = [build.sub(*pair) for pair in pairs]
            yield from self.hadamard(sums)
            yield from self.hadamard(differences)
            return
        # Within one vector, a stage pairs the lanes whose numbers differ in the bit `stage`. The
        # lower lane of a pair gets the sum, and the upper one the difference.
        (piece,) = pieces
        for stage in range(_PIECE_LANES.bit_length() - 1):
            partners = self.pick(piece, [lane ^ (1 << stage) for lane in range(_PIECE_LANES)])
            signs = _constant(_INT16, [(-1) ** (lane >> stage & 1) for lane in range(_PIECE_LANES)])
            piece = build.add(partners, build.mul(piece, signs))
        yield piece

    def levels_of(self, codes):
        """Emits a table look-up from a vector of codes to the int16 values that they stand for."""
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
        """Emits the quantization of an int16 vector: each lane gets the code of its nearest level.

        A code is the number of midpoints between levels that the magnitude exceeds, plus the number
        of levels if the value is negative.
        """
        build = self.builder
        is_negative = build.icmp_signed("<", rotated, _SHORTS(0))
        magnitudes = build.select(is_negative, build.neg(rotated), rotated)
        codes = build.select(is_negative, _SHORTS(len(self.quantizer.levels)), _SHORTS(0))
        for border in self.quantizer.borders:
            # The shifted sign bit is -1 above the border and 0 otherwise. With a comparison in its
            # place, LLVM would narrow each result to bytes.
            above = build.ashr(build.sub(_SHORTS(border), magnitudes), _SHORTS(15))
            codes = build.sub(codes, above)
        return build.trunc(codes, _BYTES)

    def load_levels(self, source):
        """Emits code that unpacks the block at address `source` into vectors of its levels.

        Of n bytes, byte j holds the codes j, j + n, ... from its low bits up; `plane` counts these.
        """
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
        """Emits code that packs a block's vectors of codes into the bytes at address `target`.

        Of n bytes, byte j holds the codes j, j + n, ... from its low bits up; `plane` counts these.
        """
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
        """Emits code that quantizes the floats at `source` to codes at `target`; gives the scale.

        The steps are those of `RotatedQuantizer.encode_blocks`. `factor` is the power of two by
        which the values are multiplied before they are rounded to integers.
        """
        build = self.builder
        values = (self.load(self.offset(source, 4 * first), _FLOATS) for first in _PIECE_STARTS)
        whole = [self.rounded_product(piece, factor) for piece in values]
        # Scale the block to the length NORM, flip the fixed signs, rotate and quantize.
        integers = (build.fptosi(piece, _SHORTS) for piece in whole)
        norm = self.call("sqrt.f64", _DOUBLE, self.dot((piece, piece) for piece in integers))
        gain = build.fptrunc(build.fdiv(_DOUBLE(NORM), norm), _FLOAT)
        normed = (build.fptosi(self.rounded_product(piece, gain), _SHORTS) for piece in whole)
        flipped = list(map(self.flip, normed, _PIECE_STARTS, strict=True))
        rotated = list(self.hadamard(flipped))
        self.store_codes(map(self.codes_of, rotated), target)
        # The scale is the least-squares fit of the levels, with the factors above undone.
        levels = self.load_levels(target)
        along = self.dot(zip(rotated, levels, strict=True))
        fit = build.fdiv(along, self.dot((piece, piece) for piece in levels))
        exact_factor = build.fmul(build.fpext(factor, _DOUBLE), build.fpext(gain, _DOUBLE))
        stretched = build.fmul(_DOUBLE(self.quantizer.stretch), fit)
        return build.fdiv(stretched, build.fmul(_DOUBLE(BLOCK), exact_factor))

    def decode(self, source, target, scale):
        """Emits code that decodes the codes at address `source` to floats at `target`.

        It rotates the levels back, flips the fixed signs and scales; adding 0.0 turns -0.0 into
        0.0. The result is a dummy, so that this has the same signature as `encode`.
        """
        build = self.builder
        levels = self.load_levels(source)
        for first, piece in zip(_PIECE_STARTS, self.hadamard(levels), strict=True):
            integers = build.sitofp(self.flip(piece, first), _FLOATS)
            values = build.fmul(integers, self.broadcast(scale))
            self.store(build.fadd(values, _FLOATS(0.0)), self.offset(target, 4 * first))
        return _DOUBLE(0.0)


def _block_intrinsic(emit, quantizer):
    """Wraps `_BlockBuilder.encode` or `decode` as a numba intrinsic, for compiled code to call.

    The intrinsic takes the source's address, the target's address, and a factor or scale.
    """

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
    """A numba intrinsic: the biased exponent of the largest float32 in the block at an address.

    Without their sign bits, floats compare as integers do. The exponent is above the low 23 bits.
    """

    def generate(_context, builder, _signature, arguments):
        block = _BlockBuilder(builder, Q4)
        wide = _lanes(_INT32)
        magnitudes = builder.and_(block.load(arguments[0], wide), wide(0x7FFFFFFF))
        peak = block.call(f"vector.reduce.smax.v{BLOCK}i32", _INT32, magnitudes)
        return builder.lshr(peak, _INT32(23))

    return types.int32(types.intp), generate


@intrinsic
def _subtract(_context, _base, _live, _target, _growth, _rounding):
    """A numba intrinsic that stores base - live of one block, and tracks how magnitudes changed.

    `base` and `live` are the addresses of the weights before and after training. An element's
    change is |live| - rounding |base|, where `rounding` is just above 1. At `growth` are three
    running vectors: how many elements grew, the largest gain and the largest loss.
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
    """Makes a numba intrinsic that updates a block of floats in place, from a second block.

    It takes the two addresses. `emit(builder, target, source, signs)` emits the new values, where
    `signs` are the codec's fixed factors of ±1.
    """

    @intrinsic
    def on_blocks(_context, _target, _source):
        def generate(_context, build, _signature, arguments):
            block = _BlockBuilder(build, Q4)
            floats = _lanes(_FLOAT)
            target_at, source_at = arguments
            target = block.load(target_at, floats)
            source = block.load(source_at, floats)
            signs = floats(SIGNS.astype(float).tolist())
            block.store(emit(build, target, source, signs), target_at)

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
    """Quantizes the floats at address `source` into row `block` of `table`: bf16 scale, codes."""
    target = np.intp(table.ctypes.data) + block * table.strides[0] + SCALE_BYTES
    exponent = _peak_exponent(source)
    if EXPONENT_MIN <= exponent <= EXPONENT_MAX:
        # The power of two that brings the largest magnitude to 2^PEAK_BITS, built from its bits.
        # The bias of 127 is added twice: for `exponent`, and for the factor's own exponent.
        factor = np.uint32((PEAK_BITS + 2 * 127 - exponent) << 23).view(np.float32)
        if bits == 4:
            scale = _encode_q4(source, target, factor)
        else:
            scale = _encode_q2(source, target, factor)
        wide = int(np.float32(scale).view(np.uint32))
        scale_bits = (wide + 0x7FFF + (wide >> 16 & 1)) >> 16  # to bf16, ties to even
    else:  # tiny values decode to zeros; huge or non-finite ones to NaN
        for column in range(table.shape[1]):
            table[block, column] = 0
        scale_bits = BF16_NAN if exponent > EXPONENT_MAX else 0
    table[block, 0] = scale_bits & 0xFF
    table[block, 1] = scale_bits >> 8


@njit(inline="always")
def _decode_block(table, block, bits, target):
    """Decodes row `block` of `table` to address `target`. Returns whether its scale is valid."""
    source = np.intp(table.ctypes.data) + block * table.strides[0] + SCALE_BYTES
    # A row begins with its scale in bf16, which is the upper half of a float32.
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
    """Quantizes base - live + residuals into `table`, and the quantization error into `lost`.

    The residuals are earlier errors. Errors are stored with 4 bits and with fixed signs flipped.
    `squares` gets the sum of squares of each group of `_SUMMED_BLOCKS` decoded blocks. `scratch`
    has rows for the values of one group, as many for the decoded values, and one for the growth.
    """
    count = _SUMMED_BLOCKS
    size = 4 * BLOCK  # bytes of a block of float32
    values_at = np.intp(scratch.ctypes.data)
    sent_at = values_at + count * size
    growth_at = values_at + 2 * count * size
    for first in range(0, len(base), count):
        for row in range(count):  # subtract, and add this block of each residual
            offset = (first + row) * size
            base_at = np.intp(base.ctypes.data) + offset
            live_at = np.intp(live.ctypes.data) + offset
            _subtract(base_at, live_at, values_at + row * size, growth_at, rounding)
            for block in range(first + row, len(residuals), len(base)):
                _decode_block(residuals, block, 4, sent_at)
                _add_flipped(values_at + row * size, sent_at)
        for row in range(count):
            _encode_block(values_at + row * size, bits, table, first + row)
        for row in range(count):  # replace the values by their quantization errors
            _decode_block(table, first + row, bits, sent_at + row * size)
            _flip_error(values_at + row * size, sent_at + row * size)
        for row in range(count if len(lost) else 0):
            _encode_block(values_at + row * size, 4, lost, first + row)
        # Sum the squares in `level` by adding its upper half to its lower half again and again.
        # This is the order of `exact.SquareSum`, so the bits are the same.
        for row in range(count // 2):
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
    """Quantizes a learner's delta, base - live + residuals, into `table` in one pass.

    `residuals` has any number of encoded earlier quantization errors, one after another. The new
    error goes to `lost`, unless that has no rows. `squares` gets the decoded delta's sum of squares
    for each BLOCK_ELEMENTS. Returns how many magnitudes grew from `base` to `live` by more than the
    factor `rounding`, the largest gain and the largest loss; see `learner.tensors.delta`.
    """
    scratch = np.empty((2 * _SUMMED_BLOCKS + 1, BLOCK), np.float32)
    scratch[-1] = 0  # the last row collects the three results, each as a vector of lanes
    level = np.empty(BLOCK_ELEMENTS // 2)  # scratch space for summing the squares
    _code_differences(base, live, residuals, bits, rounding, table, squares, lost, scratch, level)
    grown, gain, loss = scratch[-1].reshape(-1, _PIECE_LANES)[:3]
    return int(grown.view(np.int32).sum()), float(gain.max()), float(loss.max())


def _check_against_definition(quantizer):
    """Raises ArithmeticError unless the compiled loops give the same bits as numpy on a sample.

    This guards against a compiler that errs on this CPU.
    """
    rows = np.sin(np.arange(8 * BLOCK, dtype=np.float32) ** 2).reshape(-1, BLOCK)
    numpy_table = np.empty((len(rows), quantizer.block_bytes), np.uint8)
    numpy_values = np.empty_like(rows)
    quantizer.encode_blocks(rows, numpy_table)
    quantizer.decode_blocks(numpy_table, numpy_values)
    table = np.empty_like(numpy_table)
    values = np.empty_like(rows)
    encode_blocks(rows, quantizer.bits, table)
    decode_blocks(numpy_table, quantizer.bits, values)
    if table.tobytes() != numpy_table.tobytes() or values.tobytes() != numpy_values.tobytes():
        raise ArithmeticError(f"the loops of q{quantizer.bits} differ from their definition")


_check_against_definition(Q4)
_check_against_definition(Q2)
