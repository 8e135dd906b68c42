"""A delta that is encoded tile by tile has the bytes of one that is encoded whole."""

import tracemalloc
import weakref

import numpy as np
import pytest
import torch

from decodiloco.exact import TILE_ELEMENTS
from decodiloco.learner.device_link import HostTensors
from decodiloco.learner.machine.error_feedback import decode_residual, encode_residual
from decodiloco.learner.tensors.anchors import HostCopy
from decodiloco.learner.tensors.delta import encode_delta, encode_differences
from decodiloco.store.formats.codecs import CODECS, decode, encode, tensor_codec
from decodiloco.store.formats.tensors import encode_tensors

SHAPES = {"tiles": (3, TILE_ELEMENTS // 2 + 11), "scalar": (), "empty": (0, 4), "odd": (7,)}


def drawn(seed):
    draw = np.random.default_rng(seed)
    return {name: draw.random(shape, np.float32) for name, shape in SHAPES.items()}


def copy_of(*pair):
    return HostCopy(
        *(HostTensors(zip(x, map(torch.from_numpy, x.values()), strict=True)) for x in pair)
    )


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

    def slabs(name):
        return iter(np.array_split(copy.difference(name).reshape(-1), 5))

    for blob, residual in (
        encode_differences(SHAPES, slabs, codec, residuals),
        encode_delta(copy, codec, residuals),
        encode_differences(SHAPES, copy.difference, codec, residuals),
    ):
        assert blob.manifest == expected.manifest
        assert b"".join(blob.parts) == b"".join(expected.parts)
        assert residual == (None if count is None else lost)


@pytest.mark.parametrize("codec", CODECS)
def test_differences_are_requested_once_in_order_and_held_one_at_a_time(codec):
    given = []

    def difference(name):
        assert all(array() is None for _, array in given)
        array = np.ones(SHAPES[name], np.float32)
        given.append((name, weakref.ref(array)))
        return array

    encode_differences(SHAPES, difference, codec, ())

    assert [name for name, _ in given] == sorted(SHAPES)


def test_encoding_allocates_the_blob_and_a_few_tiles():
    arrays = {"a": np.zeros(24 * TILE_ELEMENTS, np.float32)}
    tracemalloc.start()
    try:
        encode_delta(copy_of(arrays, arrays), "bf16")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 10 * 4 * TILE_ELEMENTS  # the blob itself is mapped, and not traced
