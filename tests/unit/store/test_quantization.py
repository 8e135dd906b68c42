"""int8 and int4 quantization: error bounds, exact decoding, and invalid blocks."""

from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from decodiloco.store.formats.codecs import QUANTIZERS, decode, encode, encoded_bytes
from tests.support.merge_orders import numbers

SIZES = (0, 1, 2, 63, 64, 65, 255, 256, 257, 1000, (1 << 18) + 77)

finite = arrays.arrays(
    np.float32,
    st.integers(0, 700),
    elements=st.floats(width=32, allow_nan=False, allow_infinity=False),
)


@pytest.fixture(scope="module", params=["int8", "int4"])
def codec(request):
    return request.param


@pytest.mark.parametrize("elements", SIZES)
def test_round_trip_has_the_predicted_size(codec, elements):
    values = numbers(elements, 1)
    payload = encode(values, codec)
    decoded = decode(payload, codec, elements)
    assert len(payload) == encoded_bytes(elements, codec)
    assert (decoded.shape, decoded.dtype, decoded.flags.writeable) == (
        (elements,),
        np.float32,
        False,
    )
    assert encode(decoded, codec) == payload, "encoding is idempotent"


def test_encoded_sizes_match_the_documentation():
    assert encoded_bytes(25_600, "int8") == 25_600 + 2 * 100
    assert encoded_bytes(25_600, "int4") == 25_600 // 2 + 2 * 400


def test_an_element_is_off_by_half_a_step_at_most(codec):
    quantizer, values = QUANTIZERS[codec], numbers(4096, 2)
    decoded = decode(encode(values, codec), codec, 4096)
    rows = np.abs(values).reshape(-1, quantizer.elements)
    steps = (
        rows.max(axis=1, keepdims=True) / quantizer.code_max * (1 + 2**-8)
    )  # the scale is rounded
    assert (np.abs(values - decoded).reshape(rows.shape) <= steps / 2).all()


@given(values=finite)
def test_decoding_is_the_exact_product_of_scale_and_code(codec, values):
    quantizer, payload = QUANTIZERS[codec], encode(values, codec)
    decoded = decode(payload, codec, len(values))
    for index in range(len(values)):
        block = payload[encoded_bytes(index // quantizer.elements * quantizer.elements, codec) :]
        scale = np.array([int.from_bytes(block[:2], "little") << 16], np.uint32).view(np.float32)[0]
        at = index % quantizer.elements
        bits = block[2 + at] if quantizer.bits == 8 else block[2 + at // 2] >> 4 * (at % 2) & 15
        number = bits - (1 << quantizer.bits) * (bits >> (quantizer.bits - 1))
        if np.isnan(scale):
            peak = np.abs(values[index - at : index - at + quantizer.elements]).max()
            assert float(peak) > 2.0**120 * quantizer.code_max, "only a huge value has no scale"
            assert np.isnan(decoded[index])
        else:
            assert Fraction(float(decoded[index])) == Fraction(float(scale)) * number


@given(values=finite, blocks_before=st.integers(0, 3))
def test_a_range_that_begins_a_block_decodes_by_itself(codec, values, blocks_before):
    first = min(blocks_before * QUANTIZERS[codec].elements, len(values))
    first -= first % QUANTIZERS[codec].elements
    payload = encode(values, codec)[encoded_bytes(first, codec) :]
    part = decode(payload, codec, len(values) - first)
    assert part.tobytes() == decode(encode(values, codec), codec, len(values))[first:].tobytes()


@pytest.mark.parametrize("invalid", [np.nan, np.inf, -np.inf, 3e38])
def test_a_non_finite_or_huge_value_makes_only_its_block_nan(codec, invalid):
    values = numbers(1024, 3)
    values[300] = invalid
    is_nan = np.isnan(decode(encode(values, codec), codec, 1024))
    block = 300 // QUANTIZERS[codec].elements
    assert set(np.flatnonzero(is_nan) // QUANTIZERS[codec].elements) == {block}
    assert is_nan.sum() == QUANTIZERS[codec].elements


def test_a_block_with_a_subnormal_scale_decodes_to_zero(codec):
    values = np.full(256, 1e-38, np.float32)
    assert not decode(encode(values, codec), codec, 256).any()


SCALES = {
    "negative zero": 0x8000,
    "negative": 0xBF80,
    "subnormal": 0x0001,
    "infinite": 0x7F80,
    "another NaN": 0x7FC1,
    "huge": 0x7B81,
}


@pytest.mark.parametrize("scale", SCALES.values(), ids=SCALES)
@pytest.mark.parametrize("block", [0, 1])
def test_an_invalid_scale_is_refused(codec, scale, block):
    elements = QUANTIZERS[codec].elements + 9
    payload = bytearray(encode(numbers(elements, 4), codec))
    start = encoded_bytes(block * QUANTIZERS[codec].elements, codec)
    payload[start : start + 2] = scale.to_bytes(2, "little")
    with pytest.raises(ValueError, match=f"scale is 0x{scale:04x}"):
        decode(bytes(payload), codec, elements)


def test_a_nonzero_padding_nibble_is_refused():
    payload = bytearray(encode(numbers(65 + 64, 5), "int4"))
    payload[-1] |= 0x10
    with pytest.raises(ValueError, match="belongs to no element"):
        decode(bytes(payload), "int4", 129)


@pytest.mark.parametrize("more", [-1, 1])
def test_too_few_or_too_many_bytes_are_refused(codec, more):
    payload = encode(numbers(300, 6), codec) + b"\0"
    with pytest.raises(ValueError, match="for 300 elements"):
        decode(payload[: len(payload) - 1 + more], codec, 300)


def test_blocks_have_known_bytes():
    values = np.array([7.0, -7.0, 1.0, -1.5, 2.5, 0.4], np.float32)
    assert encode(values, "int4").hex() == "803f" + "97e102"  # 7 -7, 1 -2, 2 0: half to even
    assert encode(values / 7 * 127, "int8").hex() == "803f" + "7f8112e52d07"


@pytest.mark.parametrize("zeros", [(0.0,), (-0.0,), (0.0, -0.0), (-0.0, 0.0)])
@pytest.mark.parametrize("elements", SIZES)
def test_zeros_of_either_sign_stay_zeros(codec, elements, zeros):
    payload = encode(np.resize(np.float32(zeros), elements), codec)

    assert payload == bytes(len(payload))
    assert not decode(payload, codec, elements).any()
