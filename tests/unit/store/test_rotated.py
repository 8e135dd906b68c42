"""q4 and q2: errors, exact decoding, invalid blocks, and equal bits from numpy and the kernels."""

import subprocess
import sys

import numpy as np
import pytest
import torch
from blake3 import blake3

from decodiloco.store.formats import codec_loading
from decodiloco.store.formats.codecs import QUANTIZERS, decode, encode, encoded_bytes
from decodiloco.store.formats.rotated import BLOCK, SIGNS

ERRORS_MAX = {"q4": 0.012, "q2": 0.15}  # squared, relative; a Gaussian's are 0.0094 and 0.13
DIGESTS = {"q4": "7b65ed42200ad688", "q2": "8bed2f34b524d4b3"}
HADAMARD = np.array([[(-1) ** (i & j).bit_count() for j in range(BLOCK)] for i in range(BLOCK)])


@pytest.fixture(params=["q4", "q2"])
def codec(request):
    return request.param


@pytest.fixture(autouse=True, params=["numpy", "kernels"])
def loops(request, monkeypatch):
    kernels = codec_loading.load_codecs() if request.param == "kernels" else None
    monkeypatch.setattr(codec_loading, "codec_kernels_for", lambda _: kernels)


def coded(values, codec):
    return decode(encode(values, codec), codec, values.size)


def kinds_of_blocks(seed, blocks=16):
    draw, size = np.random.default_rng(seed), (blocks, BLOCK)
    noise = draw.standard_normal(size)
    kinds = {
        "noise": noise,
        "heavy tails": draw.standard_t(2, size),
        "constants": np.ones(size) * noise[:, :1],
        "signs": np.sign(noise),
        "one outlier": noise * np.where(np.arange(BLOCK) == seed % BLOCK, 1e6, 1),
        "rows that never move": noise * (np.arange(BLOCK) // 32 == seed % 8),
    }
    return {name: values.astype(np.float32).reshape(-1) for name, values in kinds.items()}


def awkward_blocks(seed):
    """All kinds at all exponents, the largest sums, and arbitrary bits."""
    draw = np.random.default_rng(seed)
    rows = np.concatenate([*kinds_of_blocks(seed).values()]).reshape(-1, BLOCK)
    rows = np.concatenate([rows, HADAMARD[draw.integers(BLOCK, size=8)] * SIGNS * 1.9999999])
    with np.errstate(all="ignore"):
        scaled = np.ldexp(rows, draw.integers(-150, 128, (len(rows), 1))).astype(np.float32)
    bits = np.frombuffer(draw.bytes(4 * BLOCK * 4), np.uint32)
    return np.concatenate([scaled.reshape(-1), *(x.view(np.float32) for x in (bits, bits >> 2))])


def test_sizes_match_the_documentation():
    assert [8 * encoded_bytes(2560, codec) / 2560 for codec in ("q4", "q2")] == [4.0625, 2.0625]


def test_bytes_and_decoded_values_never_change(codec):
    values = np.frombuffer(blake3(b"values").digest(2000), "<i2").astype(np.float32) / 2**20

    both = encode(values, codec) + coded(values, codec).tobytes()

    assert blake3(both).hexdigest(8) == DIGESTS[codec]


def test_the_error_is_that_of_a_gaussian_for_every_kind_of_data(codec):
    for kind, values in kinds_of_blocks(1, blocks=200).items():
        error = np.square(coded(values, codec) - values).sum() / np.square(values).sum()
        assert error < ERRORS_MAX[codec], kind


def test_coding_keeps_the_length_along_the_original(codec):
    values = kinds_of_blocks(1, blocks=200)["noise"]

    assert coded(values, codec) @ values / (values @ values) == pytest.approx(1, abs=0.015)


@pytest.mark.parametrize("elements", [0, 1, 255, 256, 257, 70_001])
def test_a_last_block_is_padded_with_zeros_and_any_block_decodes_by_itself(codec, elements):
    values = kinds_of_blocks(2, blocks=300)["noise"][:elements]
    padded = np.pad(values, (0, -elements % BLOCK))
    first = elements // 2 // BLOCK * BLOCK

    payload = encode(values, codec)

    assert payload == encode(padded, codec) and len(payload) == encoded_bytes(elements, codec)
    rest = decode(payload[encoded_bytes(first, codec) :], codec, elements - first)
    assert rest.tobytes() == coded(padded, codec)[first:elements].tobytes()


@pytest.mark.parametrize("scale", [0x0080, 0x3DFF, 0x7780])
def test_any_codes_decode_to_the_exact_formula(codec, scale):
    quantizer = QUANTIZERS[codec]
    size, half = quantizer.block_bytes - 2, len(quantizer.levels)
    for packed in (blake3(b"codes").digest(size), b"\xff" * size):
        codes = [
            packed[i % size] >> i // size * quantizer.bits & 2 * half - 1 for i in range(BLOCK)
        ]
        levels = [quantizer.levels[code % half] * (-1) ** (code // half) for code in codes]

        decoded = decode(scale.to_bytes(2, "little") + packed, codec, BLOCK)

        factor = float(np.uint32(scale << 16).view(np.float32))
        assert decoded.tolist() == (factor * (SIGNS * (HADAMARD @ levels))).tolist()


@pytest.mark.parametrize("value", [0.0, -0.0, 1e-40, -(2.0**-101)])
def test_a_block_of_zeros_or_tiny_values_is_all_zero_bits(codec, value):
    values = np.full(300, value, np.float32)

    assert not any(encode(values, codec) + coded(values, codec).tobytes())


@pytest.mark.parametrize("invalid", [np.nan, np.inf, -np.inf, 2.0**112])
def test_a_non_finite_or_huge_value_makes_only_its_block_nan(codec, invalid):
    values = np.ones(3 * BLOCK, np.float32)
    values[300] = invalid

    assert np.flatnonzero(np.isnan(coded(values, codec))).tolist() == [*range(BLOCK, 2 * BLOCK)]


@pytest.mark.parametrize("scale", [0x8000, 0xBF80, 0x007F, 0x7781, 0x7F80, 0x7FC1])
def test_an_invalid_scale_is_refused(codec, scale):
    payload = bytearray(encode(np.ones(300, np.float32), codec))
    start = encoded_bytes(BLOCK, codec)
    payload[start : start + 2] = scale.to_bytes(2, "little")

    with pytest.raises(ValueError, match=f"scale is 0x{scale:04x}"):
        decode(payload, codec, 300)


@pytest.mark.parametrize("more", [-1, 1])
def test_too_few_or_too_many_bytes_are_refused(codec, more):
    with pytest.raises(ValueError, match="for 300 elements"):
        decode(bytes(encoded_bytes(300, codec) + more), codec, 300)


@pytest.mark.parametrize("flushes", [False, True])
def test_bits_are_those_of_the_definition_even_if_subnormals_are_flushed(codec, flushes):
    quantizer = QUANTIZERS[codec]
    for seed in range(20):
        values = awkward_blocks(seed)
        rows = np.empty((values.size // BLOCK, BLOCK), np.float32)
        table = np.empty((len(rows), quantizer.block_bytes), np.uint8)
        quantizer.encode_blocks(values.reshape(rows.shape), table)
        quantizer.decode_blocks(table, rows)

        torch.set_flush_denormal(flushes)
        try:
            found = encode(values, codec), coded(values, codec).tobytes()
        finally:
            torch.set_flush_denormal(False)

        assert found == (table.tobytes(), rows.tobytes()), f"seed {seed}"


LOADING = """
import sys, threading
import numpy as np
from decodiloco.store.formats import codec_loading
from decodiloco.store.formats import codecs

codecs.encode(np.ones(1 << 20, np.float32), "q4")
assert "numba" not in sys.modules and threading.active_count() == 1
codec_loading.codec_kernels_for(codec_loading.NUMPY_ELEMENTS_MAX - (1 << 20))
for thread in threading.enumerate()[1:]:
    thread.join()
assert codec_loading.codec_kernels_for(1) is not None
"""


@pytest.mark.parametrize("loops", ["numpy"])
def test_only_much_work_loads_the_kernels_in_the_background(loops):
    subprocess.run([sys.executable, "-c", LOADING], check=True, timeout=120)


def test_decoded_blocks_begin_on_a_cache_line():
    decoded = [coded(np.ones(size, np.float32), "q4") for size in range(256, 4096, 300)]

    assert {values.ctypes.data % 64 for values in decoded} == {0}
