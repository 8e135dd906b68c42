"""Fuzz targets for blobs: tensors, deltas, openings, reports, snapshots, segments, checkpoints.

A malicious writer can compute digests, so most cases have a manifest that matches the mutated
bytes. They test the parser behind the digest check.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from functools import cache

import numpy as np
import torch
from blake3 import blake3

from decodiloco.errors import BlobCorrupt
from decodiloco.learner.checkpoint.inner_state import InnerState
from decodiloco.merge.gates import check_header
from decodiloco.merge.order import Contribution, MergeOrder
from decodiloco.merge.report import decode_report
from decodiloco.protocol.snapshot import decode_state, encode_state
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.formats.codecs import QUANTIZERS
from decodiloco.store.formats.header import (
    ITEM_BYTES,
    LENGTH_BYTES,
    METADATA_KEY,
    BlobHeader,
    lay_out,
    parse_header,
    render_header,
)
from decodiloco.store.formats.tensors import encode_raw, encode_tensors, open_tensors, read_raw
from decodiloco.store.keys import delta_key
from decodiloco.store.run.opening import decode_opening, encode_opening
from streams.chain import Chain
from streams.codec import unpack
from streams.errors import SegmentCorrupt
from streams.manifest import Manifest
from streams.segment import decode_segment, encode_segment
from tests.fuzz.messages import staged_drivers
from tests.fuzz.mutation import TEXTS, Mutator, as_json, as_msgpack
from tests.support.checkpoints import captured_arrays, restore_arrays
from tests.support.merge_orders import FragmentBench, filled, manifest_of, tensor

ENOUGH_BYTES, ENOUGH_DEPTH = 2**26, 20
TENSORS = (tensor("bias", ()), tensor("embedding", (4, 8), rule="mean"), tensor("weight", (9, 37)))
KEY = "trial/delta/b/3/f0-24-0011223344556677"


def mutate_blob(mutator: Mutator, payload: bytes, codec: str) -> tuple[bytes, Manifest]:
    """A tensor blob with a mutated header or payload, and a manifest for it."""
    size = LENGTH_BYTES + int.from_bytes(payload[:LENGTH_BYTES], "little")
    start, rest = payload[:size], payload[size:]
    roll = mutator.rng.random()
    if roll < 0.1 and codec in QUANTIZERS:
        start, rest = _mutate_blocks(mutator, start, rest)
    elif roll < 0.3:
        start = _lying_header(mutator, start)
    elif roll < 0.7:
        start = _mutate_header(mutator, start[LENGTH_BYTES:])
    elif roll < 0.8:
        start = with_length(mutator.bytes(start[LENGTH_BYTES:]))
    elif roll < 0.85:
        start = mutator.bytes(start)
    if roll > 0.8:
        rest = mutator.bytes(rest)
    whole, known = start + rest, len(start)
    fields = {"bytes": len(whole), "digest": blake3(start).digest(), "codec": codec}
    if mutator.rng.random() < 0.05:
        fields["codec"] = mutator.rng.choice(
            ("fp32", "bf16", "raw", "msgpack", "int8", "int4", "int2", "q4", "q2")
        )
    if mutator.rng.random() < 0.05:
        fields["bytes"] = mutator.rng.choice((0, 1, 7, 8, known, len(whole) + 1, 2**53))
    if mutator.rng.random() < 0.05:
        fields["digest"] = blake3(payload[:size]).digest()
    return whole, Manifest(**fields)


def _mutate_blocks(mutator: Mutator, start: bytes, rest: bytes) -> tuple[bytes, bytes]:
    """Mutate scales and padding nibbles, and update the digests."""
    payload, header = bytearray(rest), parse_header(start, KEY)
    for _ in range(1 + mutator.rng.randrange(3)):
        entry = mutator.rng.choice(header.entries)
        at = mutator.rng.choice((entry.start, entry.start + 1, entry.stop - 1))
        payload[at] = mutator.rng.choice((0, 0x77, 0x7B, 0x7F, 0x80, 0xC0, 0xFF))
    whole = bytes(payload)
    return render_header(replace(header, chunks=(blake3(whole).digest(),))), whole


def _lying_header(mutator: Mutator, start: bytes) -> bytes:
    """A header in canonical form, of other tensors or with other sums or digests."""
    header, draw = parse_header(start, KEY), mutator.rng.randrange
    specs = [(entry.name, entry.dtype, entry.shape) for entry in header.entries]
    chunks, squares = list(header.chunks), list(header.squares or [])
    at = draw(len(specs))
    name, dtype, shape = specs[at]
    match draw(8):
        case 0:
            specs[at] = (mutator.rng.choice(TEXTS), dtype, shape)
        case 1:
            specs[at] = (name, dtype, (*shape[::-1], *([1] * draw(3))))
        case 2:
            specs[at] = (name, mutator.rng.choice(sorted(ITEM_BYTES)), shape)
        case 3:
            specs[at] = (name, dtype, (2**30, 2**22)[: draw(3)])
        case 4:
            del specs[at]
        case 5 if squares:
            squares[at] = mutator.rng.choice((float("nan"), float("inf"), -1.0, 1e300, 0.5))
        case 6:
            chunks = mutator.rng.choice(([], chunks * 2, [b"\0" * 32]))
        case _:
            mutator.rng.shuffle(specs)
    specs = list({entry[0]: entry for entry in specs}.values())
    kept = tuple(squares) if header.squares is not None else None
    shapes = header.shapes
    if shapes is not None and draw(2):
        other = (shapes[0][::-1], (2**30, 2**22), (), (0,))
        shapes = mutator.rng.choice((None, shapes[1:], (*shapes[1:], mutator.rng.choice(other))))
    return render_header(BlobHeader(lay_out(specs), tuple(chunks), kept, shapes))


def _mutate_header(mutator: Mutator, text: bytes) -> bytes:
    """Mutate the header's JSON, or the JSON nested in its metadata."""
    table = json.loads(text)
    if mutator.rng.random() < 0.5:
        metadata = mutator.tree(json.loads(table["__metadata__"][METADATA_KEY]))
        table["__metadata__"][METADATA_KEY] = as_json(metadata)
    else:
        table = mutator.tree(table)
    return with_length(as_json(table).encode("utf-8", "surrogatepass"))


def with_length(text: bytes) -> bytes:
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(LENGTH_BYTES, "little") + text


class TensorTarget:
    """A blob of tensors, read whole and in chunks."""

    name = "tensors"
    allowed = (BlobCorrupt,)

    def __init__(self) -> None:
        _valid_blob("raw")  # loads torch's optimizer outside the timed cases

    def read(self, mutator: Mutator) -> str:
        codec = mutator.rng.choice(("bf16", "fp32", "int4", "int8", "q4", "q2", "raw"))
        payload, manifest = mutate_blob(mutator, _valid_blob(codec), codec)
        store = MemoryStore("fuzz")
        store.put(KEY, [payload])
        if manifest.codec == "raw":
            return f"{len(read_raw(store, KEY, manifest))} arrays"
        blob = open_tensors(store, KEY, manifest)
        reason = check_header(blob, TENSORS)
        assert reason is None or (reason.isascii() and reason.isprintable())
        for name in blob.names:
            elements = sum(len(chunk) for chunk in blob.iter_elements(name, 256))
            assert blob.read(name).size == elements
        return "a delta" if reason is None else f"left out: {reason.split(':')[0]}"


@cache
def _valid_blob(codec: str) -> bytes:
    if codec == "raw":
        return b"".join(encode_raw(captured_arrays(_trained(1))).parts)
    squares = codec != "fp32"
    return b"".join(encode_tensors(filled(1, tensors=TENSORS), codec, squares=squares).parts)


class DeltaTarget:
    """Merges a mutated delta with a valid one; it must be merged or left out with a reason."""

    name = "deltas"
    allowed = ()

    def __init__(self) -> None:
        self._bench = FragmentBench("fuzz", TENSORS)
        honest = filled(1, tensors=TENSORS)
        self._orders: dict[str, MergeOrder] = {
            codec: self._bench.order(
                {"a": encode_tensors(honest, codec, squares=True)}, delta_codec=codec
            )
            for codec in ("bf16", "int8", "int4", "q4", "q2")
        }

    def read(self, mutator: Mutator) -> str:
        codec = mutator.rng.choice(sorted(self._orders))
        honest = self._orders[codec]
        payload, manifest = mutate_blob(mutator, _valid_blob(codec), codec)
        key = delta_key("trial", "b", 3, 0, 24, manifest)
        store = self._bench.store
        store.delete(key)
        store.put(key, [payload])
        contributions = (*honest.contributions, Contribution(12, "b", 999, 24, key, manifest))
        order = replace(honest, contributions=contributions)
        merged = self._bench.merge(order, sleep=lambda _: None)
        store.delete(key)
        for entry in merged.left_out:
            assert entry.position == 12 and entry.reason.isascii() and entry.reason.isprintable()
            return f"left out: {entry.reason.split(':')[0]}"
        return "merged"


class SmallBlobTarget:
    """Small msgpack blobs and archive segments."""

    name = "small"
    allowed = (BlobCorrupt, SegmentCorrupt)

    def __init__(self) -> None:
        self._kinds = _small_kinds()

    def read(self, mutator: Mutator) -> str:
        name, payload, decode = mutator.rng.choice(self._kinds)
        if name == "segment" or mutator.rng.random() < 0.15:
            data = mutator.bytes(payload)
        else:
            data = as_msgpack(mutator.tree(unpack(payload, ENOUGH_BYTES, ENOUGH_DEPTH)))
        try:
            decode(data)
        except self.allowed as error:
            assert str(error).isprintable(), str(error)
            return f"{name}: {type(error).__name__}"
        return f"{name}: read"


def _small_kinds() -> list[tuple[str, bytes, Callable[[bytes], object]]]:
    """Name, valid bytes and reader of each."""
    driver = staged_drivers()[-1]
    opening = encode_opening(driver.opening)[0]
    bench = FragmentBench("fuzz-report", TENSORS)
    merged = bench.merge(bench.order({"a": filled(1, tensors=TENSORS)}))
    before = Chain(driver.state.run, 0, b"")
    segment = encode_segment(before, driver.tape)
    return [
        ("opening", opening, lambda data: decode_opening(data, manifest_of(data))),
        ("report", b"".join(merged.report.parts), decode_report),
        ("snapshot", encode_state(driver.state), lambda data: decode_state(driver.opening, data)),
        ("segment", segment, lambda data: decode_segment(data, "1")),
    ]


class CheckpointTarget:
    """Another learner's checkpoint, from which a joiner would take its optimizer state."""

    name = "checkpoints"
    allowed = (BlobCorrupt,)

    def __init__(self) -> None:
        self._arrays = {schema: captured_arrays(_trained(schema)) for schema in (1, 2)}
        whole = self._arrays[2].pop("moment/weight/exp_avg")
        for row in range(2):
            self._arrays[2][f"part/moment/weight/exp_avg@{row},0+1,3"] = whole[row : row + 1]

    def read(self, mutator: Mutator) -> str:
        schema = mutator.rng.choice((1, 2))
        arrays = dict(self._arrays[schema])
        if schema == 2 and mutator.rng.random() < 0.2:
            sizes = mutator.rng.choices(("0", "1", "1", "3", "-1", "-3", "", "1,1", "9" * 30), k=4)
            name = "part/moment/weight/exp_avg@{},{}+{},{}"
            arrays[name.format(*sizes)] = arrays.pop(name.format(1, 0, 1, 3))
        elif mutator.rng.random() < 0.8:
            notes = mutator.tree(unpack(arrays["notes"].tobytes(), ENOUGH_BYTES, ENOUGH_DEPTH))
            arrays["notes"] = np.frombuffer(as_msgpack(notes), np.uint8)
        else:
            name = mutator.rng.choice(sorted(arrays))
            shorter, empty = arrays[name].reshape(-1)[:-1], np.zeros((0,), np.float32)
            others = (shorter, empty, np.zeros((3, 2), np.int64), np.ones((), np.int64))
            arrays[name] = mutator.rng.choice(others)
        state = _trained(schema)
        before = encode_raw(captured_arrays(state)).manifest
        try:
            restore_arrays(state, arrays, is_own=mutator.rng.random() < 0.5)
        except BlobCorrupt as error:
            after = encode_raw(captured_arrays(state)).manifest
            assert after == before, "a bad checkpoint changed the optimizer"
            return "of another kind" if "another kind" in str(error) else "BlobCorrupt"
        state.capture()  # whatever was accepted can be stored again
        state.reset()
        return "restored"


def _trained(schema: int) -> InnerState:
    model = torch.nn.Linear(3, 2)
    optimizers = [torch.optim.AdamW(model.parameters())]
    model(torch.ones(1, 3)).sum().backward()
    optimizers[0].step()
    if schema == 2:
        optimizers.append(torch.optim.SGD(model.parameters()))
        optimizers[1].state[model.bias]["nested"] = [None, {1: (torch.ones(2).to_sparse(), "a")}]
    return InnerState(optimizers, dict(model.named_parameters()))
