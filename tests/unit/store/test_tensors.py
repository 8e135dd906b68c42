"""Tensor blobs: round trips, verified ranged reads, and forged headers."""

import json
from dataclasses import replace

import numpy as np
import pytest
import safetensors.numpy
from blake3 import blake3
from hypothesis import example, given, settings
from hypothesis import strategies as st

from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.exact import square_sum
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.formats.codecs import decode, encode
from decodiloco.store.formats.header import CHUNK_BYTES, parse_header, render_header
from decodiloco.store.formats.tensors import (
    encode_raw,
    encode_tensors,
    open_tensors,
    read_raw,
    read_tensors,
)
from streams.manifest import Manifest
from tests.support.merge_orders import filled, numbers

SMALL = filled(1)


def stored(blob):
    """The arguments with which to open or read this blob."""
    store = MemoryStore("tensors")
    store.put("blob", blob.parts)
    return store, "blob", blob.manifest


def blob_bytes(blob):
    return b"".join(blob.parts)


class SingleBlobStore:
    """A store of one blob."""

    def __init__(self, payload):
        self.payload = payload
        self.reads: list[tuple[int, int]] = []

    def read(self, key, start, stop, bypass_cache=False):
        self.reads.append((start, stop))
        return self.payload[start:stop]


def manifest_of(payload, codec="fp32"):
    """A manifest that matches these bytes, however invalid their header is."""
    size = 8 + int.from_bytes(payload[:8], "little")
    return Manifest(bytes=len(payload), digest=blake3(payload[:size]).digest(), codec=codec)


@pytest.mark.parametrize("codec", ["fp32", "bf16"])
def test_tensors_round_trip_sorted_by_name(codec):
    decoded = read_tensors(*stored(encode_tensors(dict(reversed(SMALL.items())), codec)))
    assert list(decoded) == sorted(SMALL)
    for name, array in SMALL.items():
        expected = array if codec == "fp32" else decode(encode(array, codec), codec)
        assert decoded[name].shape == array.shape
        assert decoded[name].tobytes() == expected.tobytes()
        assert decoded[name].flags.writeable


@pytest.mark.parametrize("codec", ["int8", "int4"])
def test_quantized_tensors_can_be_read_whole_or_in_ranges(codec):
    large = {**SMALL, "ragged": numbers(2 * CHUNK_BYTES + 12_345, 4).reshape(1, -1)}
    blob = encode_tensors(large, codec, squares=True)
    opened = open_tensors(*stored(blob))
    for name, array in large.items():
        values = decode(encode(array, codec), codec, array.size)
        assert opened.shape(name) == array.shape
        assert opened.squares(name) == square_sum(values)
        assert opened.read(name).tobytes() == values.tobytes()
        chunks = list(opened.iter_elements(name, 65_536))
        assert np.concatenate([*chunks, values[:0]]).tobytes() == values.tobytes()


BAD_SHAPES = {
    "no shapes": lambda header: replace(header, shapes=None),
    "a larger shape": lambda header: replace(header, shapes=((64, 64), *header.shapes[1:])),
    "a smaller shape": lambda header: replace(header, shapes=((0,), *header.shapes[1:])),
    "too few shapes": lambda header: replace(header, shapes=header.shapes[1:]),
    "a size below zero": lambda header: replace(header, shapes=((-1,), *header.shapes[1:])),
}


@pytest.mark.parametrize("change", BAD_SHAPES.values(), ids=BAD_SHAPES)
def test_blocks_whose_shapes_do_not_fit_their_bytes_are_refused(change):
    blob = encode_tensors(SMALL, "int4", squares=True)
    header = parse_header(bytes(blob.parts[0]), "blob")
    payload = b"".join((render_header(change(header)), *map(bytes, blob.parts[1:])))
    with pytest.raises(BlobCorrupt, match="blob blob: its"):
        open_tensors(SingleBlobStore(payload), "blob", manifest_of(payload, "int4"))


def test_an_invalid_scale_is_reported_with_blob_and_tensor():
    blob = encode_tensors(SMALL, "int8", squares=True)
    header = parse_header(bytes(blob.parts[0]), "blob")
    rest = bytearray(b"".join(map(bytes, blob.parts[1:])))
    rest[header.entries[1].start : header.entries[1].start + 2] = b"\x80\xff"
    payload = render_header(replace(header, chunks=(blake3(bytes(rest)).digest(),))) + bytes(rest)
    opened = open_tensors(SingleBlobStore(payload), "blob", manifest_of(payload, "int8"))
    name = header.entries[1].name
    with pytest.raises(BlobCorrupt, match=f"blob blob: {name}: a block's scale is 0xff80"):
        opened.read(name)


def test_a_blob_is_a_safetensors_file():
    decoded = safetensors.numpy.load(blob_bytes(encode_tensors(SMALL, "fp32", squares=True)))
    assert sorted(decoded) == sorted(SMALL)
    for name, array in SMALL.items():
        assert decoded[name].tobytes() == array.tobytes()


def test_the_same_tensors_give_the_same_bytes():
    other_order = {name: SMALL[name].copy() for name in sorted(SMALL, reverse=True)}
    assert blob_bytes(encode_tensors(SMALL, "bf16", squares=True)) == blob_bytes(
        encode_tensors(other_order, "bf16", squares=True)
    )


def test_a_delta_carries_the_sums_of_squares_of_what_will_be_decoded():
    blob = encode_tensors(SMALL, "bf16", squares=True)
    opened = open_tensors(*stored(blob))
    for name, array in SMALL.items():
        assert opened.squares(name) == square_sum(decode(encode(array, "bf16"), "bf16"))
    bare = encode_tensors(SMALL, "bf16")
    assert open_tensors(*stored(bare)).squares("bias") is None


def test_a_sequential_pass_yields_all_elements_and_reads_each_chunk_once():
    large = {"a": numbers(3, 1), "b": numbers(CHUNK_BYTES // 4 + 5, 2), "c": numbers(70_000, 3)}
    blob = encode_tensors(large, "fp32")
    store = SingleBlobStore(blob_bytes(blob))
    opened = open_tensors(store, "blob", blob.manifest)
    for name, array in large.items():
        chunks = list(opened.iter_elements(name, 100_000))
        assert {len(chunk) for chunk in chunks[:-1]} <= {100_000}
        assert np.concatenate(chunks).tobytes() == array.tobytes()
    header_bytes = len(bytes(blob.parts[0]))
    assert store.reads[1:] == [
        (header_bytes, header_bytes + CHUNK_BYTES),
        (header_bytes + CHUNK_BYTES, blob.manifest.bytes),
    ]


@pytest.mark.parametrize(("elements", "requests"), [(9, 1), (300_000, 1), (CHUNK_BYTES // 3, 3)])
def test_a_whole_blob_is_read_in_few_requests_and_no_byte_twice(elements, requests):
    blob = encode_tensors({"a": numbers(elements, 1)}, "fp32")
    store = SingleBlobStore(blob_bytes(blob))

    assert read_tensors(store, "blob", blob.manifest)["a"].tobytes() == bytes(blob.parts[1])
    assert len(store.reads) == requests
    assert sum(stop - start for start, stop in store.reads) == blob.manifest.bytes


def test_opening_reads_little_and_a_small_blob_is_continued_from_there():
    blob = encode_tensors({"a": numbers(300_000, 1)}, "fp32")
    store = SingleBlobStore(blob_bytes(blob))

    opened = open_tensors(store, "blob", blob.manifest)
    assert store.reads == [(0, 65_536)]
    assert opened.read("a").tobytes() == bytes(blob.parts[1])
    assert store.reads[1:] == [(65_536, blob.manifest.bytes)]


@pytest.mark.parametrize("codec", ["q4", "q2"])
def test_only_small_tensors_of_a_rotated_blob_are_in_bf16(codec):
    shapes = {"bias": (4096,), "flat": (4097,), "scalar": (), "tiny": (15, 17), "wide": (1, 256)}
    tensors = {name: np.resize(numbers(5000, 1), shape) for name, shape in shapes.items()}
    blob = encode_tensors(tensors, codec, squares=True)

    opened = open_tensors(SingleBlobStore(blob_bytes(blob)), "blob", blob.manifest)

    for name, array in tensors.items():
        stored = codec if name in ("flat", "wide") else "bf16"
        expected = decode(encode(array, stored), stored, array.size)
        assert np.array_equal(opened.read(name), expected.reshape(array.shape))
        assert np.array_equal(np.concatenate([*opened.iter_elements(name, 512)]), expected)


@pytest.mark.parametrize("offset", [0, 9, 40, -1])
def test_a_flipped_bit_anywhere_is_found(offset):
    blob = encode_tensors(SMALL, "bf16", squares=True)
    payload = bytearray(blob_bytes(blob))
    payload[offset] ^= 1
    with pytest.raises(BlobCorrupt, match="blob"):
        read_tensors(SingleBlobStore(bytes(payload)), "blob", blob.manifest)


@pytest.mark.parametrize("what", ["header", "chunk"])
def test_corrupt_cached_bytes_are_reread_bypassing_the_cache(what):
    blob = encode_tensors(SMALL, "fp32")
    sound_bytes = 0 if what == "header" else len(bytes(blob.parts[0]))

    class CorruptCachedBlob(SingleBlobStore):
        """A store behind a cache with a broken entry."""

        def read(self, key, start, stop, bypass_cache=False):
            good = super().read(key, start, stop)
            return good if bypass_cache else good[:sound_bytes].ljust(len(good), b"\0")

    store = CorruptCachedBlob(blob_bytes(blob))
    decoded = read_tensors(store, "blob", blob.manifest)
    assert decoded["attention"].tobytes() == SMALL["attention"].tobytes()
    assert len(store.reads) == 2


def test_a_missing_blob_raises():
    blob = encode_tensors(SMALL, "fp32")
    with pytest.raises(BlobMissing):
        open_tensors(MemoryStore("empty"), "nowhere", blob.manifest)


def test_a_blob_named_with_another_codec_is_refused():
    payload = blob_bytes(encode_tensors(SMALL, "fp32"))
    for codec in ("bf16", "raw2", "msgpack"):
        with pytest.raises(BlobCorrupt, match="not coded in"):
            open_tensors(SingleBlobStore(payload), "blob", manifest_of(payload, codec))


def forged(change, squares=True):
    """A blob whose header JSON was modified by `change` and rendered in canonical style."""
    payload = blob_bytes(encode_tensors(SMALL, "fp32", squares=squares))
    size = 8 + int.from_bytes(payload[:8], "little")
    table = json.loads(payload[8:size])
    meta = json.loads(table["__metadata__"]["decodiloco"])
    change(table, meta)
    table["__metadata__"]["decodiloco"] = json.dumps(meta, separators=(",", ":"))
    text = json.dumps(table, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text + payload[size:]


FORGERIES = {
    "a hole": lambda table, meta: table["bias"].update(data_offsets=[133_644, 133_648]),
    "a negative shape": lambda table, meta: table["bias"].update(shape=[-1, -1]),
    "a shape of floats": lambda table, meta: table["bias"].update(shape=[1.0]),
    "a shape of booleans": lambda table, meta: table["bias"].update(shape=[True]),
    "a huge shape": lambda table, meta: table["bias"].update(shape=[2**60]),
    "very many dimensions": lambda table, meta: table["bias"].update(shape=[1] * 99),
    "an unknown dtype": lambda table, meta: table["bias"].update(dtype="F8"),
    "another dtype": lambda table, meta: table["bias"].update(dtype="BF16"),
    "an extra field": lambda table, meta: table["bias"].update(note="hello"),
    "a second metadata key": lambda table, meta: table["__metadata__"].update(other="x"),
    "no chunk digests": lambda table, meta: meta.update(chunks=[]),
    "a short digest": lambda table, meta: meta.update(chunks=["00"]),
    "a chunk that is no text": lambda table, meta: meta.update(chunks=[7]),
    "too few squares": lambda table, meta: meta.update(squares=["0x0.0p+0"]),
    "squares that are no text": lambda table, meta: meta.update(squares=[1.0, 2.0, 3.0]),
    "squares in another form": lambda table, meta: meta.update(squares=["1", "1", "1"]),
    "another format": lambda table, meta: meta.update(format=2),
    "no format": lambda table, meta: meta.pop("format"),
}


@pytest.mark.parametrize("forgery", FORGERIES)
def test_a_forged_header_is_refused(forgery):
    payload = forged(FORGERIES[forgery])
    with pytest.raises(BlobCorrupt, match="blob"):
        read_tensors(SingleBlobStore(payload), "blob", manifest_of(payload))


def test_forging_without_a_change_gives_the_original():
    payload = forged(lambda table, meta: None)
    assert payload == blob_bytes(encode_tensors(SMALL, "fp32", squares=True))


JSON_KEYS = st.sampled_from(["__metadata__", "decodiloco", "dtype", "shape", "data_offsets", "a"])
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(JSON_KEYS, inner, max_size=4),
    max_leaves=12,
)


@settings(max_examples=200)
@given(st.binary(max_size=200) | JSON.map(lambda value: json.dumps(value).encode()))
@example(b"[" * 200_000)
def test_arbitrary_bytes_or_json_are_refused_as_a_header(text):
    with pytest.raises(BlobCorrupt):
        parse_header(len(text).to_bytes(8, "little") + text, "blob")


@pytest.mark.parametrize("payload", [b"", b"1234567", bytes(8), b"\xff" * 64])
def test_a_blob_without_a_header_is_refused(payload):
    with pytest.raises(BlobCorrupt):
        open_tensors(SingleBlobStore(payload), "blob", manifest_of(payload))


def test_raw_arrays_of_each_dtype_round_trip():
    arrays = {
        "z": np.array(7, np.int64),
        "cursor": np.frombuffer(b"abc", np.uint8),
        "nothing": np.zeros(0, np.uint8),
        "moment": SMALL["attention"],
    }
    blob = encode_raw(arrays)
    decoded = read_raw(*stored(blob))
    assert blob.manifest.codec == "raw"
    assert list(decoded) == ["z", "moment", "cursor", "nothing"]
    for name, array in arrays.items():
        assert (decoded[name].dtype, decoded[name].shape) == (array.dtype, array.shape)
        assert decoded[name].tobytes() == array.tobytes()


def test_an_array_of_objects_is_a_bug():
    with pytest.raises(AssertionError, match="a: object"):
        encode_raw({"a": np.array([{}], object)})
