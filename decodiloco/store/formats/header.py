"""The header of a tensor blob: a safetensors header with one metadata key of ours.

The canonical form is compact ASCII JSON, metadata first, then tensors in payload order, padded with
spaces to a multiple of 8 bytes. The parser renders its result and compares it with the input, so it
accepts no other form. Its error texts are recorded on the tape: do not reword them.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import msgspec

from decodiloco.errors import BlobCorrupt
from streams.value import Value

FORMAT = 1
LENGTH_BYTES = 8
HEADER_BYTES_MAX = 16 * 1024 * 1024
TENSORS_MAX = 100_000
DIMENSIONS_MAX = 32
CHUNK_BYTES = 8 * 1024 * 1024
METADATA_KEY = "decodiloco"
CACHED_HEADER_BYTES_MAX = 64 * 1024  # larger headers are parsed on every read
CACHED_HEADERS_MAX = 128

ITEM_BYTES = {"F32": 4, "BF16": 2, "I64": 8, "U8": 1}

# Typed, so that deep nesting is refused before it takes memory.
_TABLE = msgspec.json.Decoder(dict[str, dict[str, str | list[int]]])
_METADATA = msgspec.json.Decoder(dict[str, int | str | list[int | str | list[int]] | None])
_PARSE_ERRORS = (
    ValueError,
    TypeError,
    KeyError,
    AttributeError,
    OverflowError,
    AssertionError,
)


class TensorEntry(Value):
    """One tensor of a blob; `start` and `stop` are bytes within the payload."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    start: int
    stop: int


class BlobHeader(Value):
    """A blob's tensors, the blake3 of each 8 MiB of payload, and the tensors' sums of squares.

    `squares` is in tensor order and only set for deltas. `shapes` is only set for quantized blobs,
    whose entries describe encoded bytes; it has the shapes of the decoded tensors. `active` counts
    the elements of each tensor of a delta that had a gradient; it is empty if all had. `checksum`
    is only set for patches: the `exact.checksum` of the version that they give.
    """

    entries: tuple[TensorEntry, ...]
    chunks: tuple[bytes, ...]
    squares: tuple[float, ...] | None
    shapes: tuple[tuple[int, ...], ...] | None = None
    active: tuple[int, ...] = ()
    checksum: int | None = None

    @property
    def payload_bytes(self) -> int:
        return self.entries[-1].stop if self.entries else 0


def lay_out(specs: Sequence[tuple[str, str, tuple[int, ...]]]) -> tuple[TensorEntry, ...]:
    """Contiguous entries for tensors given as (name, dtype, shape)."""
    entries = []
    start = 0
    for name, dtype, shape in specs:
        stop = start + math.prod(shape) * ITEM_BYTES[dtype]
        entries.append(TensorEntry(name, dtype, shape, start, stop))
        start = stop
    return tuple(entries)


def render_header(header: BlobHeader) -> bytes:
    """Encodes a header in the safetensors format: an 8-byte length, then padded JSON.

    Our own fields, which `BlobHeader` describes, are one JSON string in the format's metadata.
    """
    metadata: dict[str, Any] = {
        "chunks": [chunk.hex() for chunk in header.chunks],
        "format": FORMAT,
        "squares": None if header.squares is None else [value.hex() for value in header.squares],
    }
    if header.shapes is not None:
        metadata["shapes"] = header.shapes
    if header.active:
        metadata["active"] = header.active
    if header.checksum is not None:
        metadata["checksum"] = header.checksum.to_bytes(4).hex()
    table: dict[str, Any] = {"__metadata__": {METADATA_KEY: _compact_json(metadata)}}
    for entry in header.entries:
        assert entry.name not in table, entry.name
        table[entry.name] = {
            "dtype": entry.dtype,
            "shape": list(entry.shape),
            "data_offsets": [entry.start, entry.stop],
        }
    text = _compact_json(table).encode("ascii")
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(LENGTH_BYTES, "little") + text


def parse_header(payload: bytes, key: str) -> BlobHeader:
    """Parse the header of blob `key`. Any invalid input raises BlobCorrupt."""
    try:
        is_small = len(payload) <= CACHED_HEADER_BYTES_MAX
        parse = _parse_canonical_cached if is_small else _parse_canonical
        header, is_canonical = parse(payload)
    except _PARSE_ERRORS as error:
        detail = f"{type(error).__name__}: {error}"[:120]
        raise BlobCorrupt(f"blob {key}: its header is none of ours: {detail}") from None
    if not is_canonical:
        raise BlobCorrupt(f"blob {key}: its header is not in canonical form")
    return header


def _parse_canonical(payload: bytes) -> tuple[BlobHeader, bool]:
    """The header in these bytes, and whether it is in canonical form."""
    header = _header_from_json(_TABLE.decode(payload[LENGTH_BYTES:]))
    return header, render_header(header) == payload


# The same blob is opened by a merge, by its checks and by learners.
_parse_canonical_cached = lru_cache(CACHED_HEADERS_MAX)(_parse_canonical)


def _header_from_json(table: Any) -> BlobHeader:
    """Builds a header from parsed safetensors JSON. Raises ValueError if its lists do not fit.

    The caller encodes the result again and compares the bytes, which catches any other flaw.
    """
    metadata: Any = _METADATA.decode(table.pop("__metadata__")[METADATA_KEY])
    if len(table) > TENSORS_MAX or metadata["format"] != FORMAT:
        raise ValueError("too many tensors, or another format")
    specs = []
    for name, entry in table.items():
        specs.append((name, str(entry["dtype"]), _checked_shape(name, entry["shape"])))
    names = list(table)
    squares = metadata["squares"]
    shapes = metadata.get("shapes")
    header = BlobHeader(
        entries=lay_out(specs),
        chunks=tuple(bytes.fromhex(chunk) for chunk in metadata["chunks"]),
        squares=None if squares is None else tuple(float.fromhex(value) for value in squares),
        shapes=None if shapes is None else tuple(map(_checked_shape, names, shapes, strict=False)),
        active=tuple(metadata.get("active", ())),
        checksum=int(metadata["checksum"], 16) if "checksum" in metadata else None,
    )
    chunk_count = -(-header.payload_bytes // CHUNK_BYTES)  # rounded up
    if len(header.chunks) != chunk_count:
        raise ValueError("one digest for each chunk of payload")
    if any(len(chunk) != 32 for chunk in header.chunks):
        raise ValueError("a digest has 32 bytes")
    if header.squares is not None and len(header.squares) != len(header.entries):
        raise ValueError("one sum of squares for each tensor")
    if header.shapes is not None and len(header.shapes) != len(header.entries):
        raise ValueError("one shape for each tensor")
    if len(header.active) not in (0, len(header.entries)) or not all(map(_is_size, header.active)):
        raise ValueError("one count of active elements for each tensor")
    return header


def _checked_shape(name: str, sizes: Any) -> tuple[int, ...]:
    shape = tuple(sizes)
    if len(shape) > DIMENSIONS_MAX or not all(_is_size(size) for size in shape):
        raise ValueError(f"shape of {name[:40]!r}")
    return shape


def _is_size(value: Any) -> bool:
    return type(value) is int and 0 <= value < 2**53


_compact_json = json.JSONEncoder(separators=(",", ":"), ensure_ascii=True).encode
