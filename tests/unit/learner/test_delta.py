"""A delta that is encoded tile by tile has the bytes of one that is encoded whole."""

import tracemalloc

import numpy as np
import pytest

from decodiloco.exact import TILE_ELEMENTS
from decodiloco.learner.machine.residuals import decode_residual, encode_residual
from decodiloco.learner.tensors import delta
from decodiloco.learner.tensors.delta import encode_delta
from decodiloco.store.formats import codec_loading
from decodiloco.store.formats.codecs import CODECS, decode, encode, tensor_codec
from decodiloco.store.formats.tensors import encode_tensors
from tests.support.copies import copy_of

SHAPES = {"tiles": (3, TILE_ELEMENTS // 2 + 11), "scalar": (), "empty": (0, 4), "odd": (7,)}


def drawn(seed):
    draw = np.random.default_rng(seed)
    return {name: draw.random(shape, np.float32) for name, shape in SHAPES.items()}


def held(array, codec):
    return bytes(encode_residual(array.reshape(-1), codec))


def coded(array, codec):
    return decode(encode(array, codec), codec, array.size).reshape(array.shape)


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("count", [None, 0, 2])
def test_blob_and_residual_are_those_of_whole_tensors(codec, count):
    copy, residuals = copy_of(drawn(0), drawn(1)), None if count is None else []
    whole = {name: drawn(0)[name] - drawn(1)[name] for name in SHAPES}
    sent = {name: tensor_codec(codec, shape) for name, shape in SHAPES.items()}
    for added in map(drawn, range(2, 2 + (count or 0))):
        residuals.append({name: held(added[name], sent[name]) for name in SHAPES})
        for name, array in whole.items():
            decoded = decode_residual(residuals[-1][name], sent[name], array.size)
            whole[name] = array + decoded.reshape(array.shape)
    expected = encode_tensors(whole, codec, squares=True)
    lost = {
        name: held(array - coded(array, sent[name]), sent[name]) for name, array in whole.items()
    }

    blob, residual = encode_delta(copy, codec, residuals)

    assert blob.manifest == expected.manifest
    assert b"".join(blob.parts) == b"".join(expected.parts)
    assert residual == (None if count is None else lost)


def awkward(seed):
    """Blocks of noise, zeros of both signs, a constant, an outlier, and extreme magnitudes."""
    rows = np.random.default_rng(seed).standard_normal((2 * TILE_ELEMENTS // 256, 256), np.float32)
    rows[1], rows[2], rows[3], rows[4, 7] = 0.0, -0.0, seed, 1e9
    rows[5] *= 1e-38
    rows[6] *= 1e30
    return rows


@pytest.mark.parametrize("codec", ["q4", "q2"])
@pytest.mark.parametrize("count", [None, 0, 2])
@pytest.mark.parametrize("poison", [0.0, np.nan, np.inf])
def test_the_compiled_pass_and_threads_give_the_bits_of_the_definition(
    monkeypatch, codec, count, poison
):
    base, live = awkward(0), awkward(1)
    live[-1, 3], live[1024:1536] = poison, 0.5 * base[1024:1536]
    residuals = None if count is None else [{"a": held(awkward(n), codec)} for n in range(count)]
    monkeypatch.setattr(delta, "THREAD_ELEMENTS_MIN", 1)

    def encoded(kernels, threads):
        monkeypatch.setattr(codec_loading, "codec_kernels_for", lambda _: kernels)
        copy = copy_of({"a": base}, {"a": live})
        blob, residual = encode_delta(copy, codec, residuals, True, threads)
        return b"".join(blob.parts), residual

    assert encoded(codec_loading.load_codecs(), 3) == encoded(None, 1)


def test_encoding_allocates_the_blob_and_a_few_tiles():
    arrays = {"a": np.zeros(24 * TILE_ELEMENTS, np.float32)}
    tracemalloc.start()
    try:
        encode_delta(copy_of(arrays, arrays), "bf16")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 10 * 4 * TILE_ELEMENTS  # the blob itself is mapped, and not traced
