"""Encodes tensors as a safetensors blob whose ranges can be verified independently.

The manifest has the blake3 of the header, and the header has the blake3 of each 8 MiB chunk of
payload. A read that fails its digest is retried once, bypassing caches; nothing else is retried.
Error texts are recorded on the tape as reasons for leaving a delta out: do not reword them.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from decodiloco.errors import BlobCorrupt
from decodiloco.exact import square_sum
from decodiloco.store.byte_buffer import allocate_bytes
from decodiloco.store.formats.codecs import (
    LOSSLESS,
    QUANTIZERS,
    decode,
    encoded_bytes,
    encoded_view,
    tensor_bytes,
    tensor_codec,
)
from decodiloco.store.formats.header import (
    CHUNK_BYTES,
    HEADER_BYTES_MAX,
    LENGTH_BYTES,
    BlobHeader,
    TensorEntry,
    lay_out,
    parse_header,
    render_header,
)
from streams.manifest import Manifest
from streams.value import Value

FIRST_READ_BYTES = 64 * 1024
RAW = "raw"

_DTYPE_OF_CODEC = {"fp32": "F32", "bf16": "BF16", **dict.fromkeys(QUANTIZERS, "U8")}
_RAW_DTYPES: dict[str, np.dtype[Any]] = {
    "F32": np.dtype("<f4"),
    "I64": np.dtype("<i8"),
    "U8": np.dtype("u1"),
}

Part = bytes | memoryview
Floats = npt.NDArray[np.float32]


class RangeReader(Protocol):
    """The read method of a BlobStore."""

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        """See `BlobStore.read`."""


class PreparedBlob(Value):
    """A blob ready to be stored: its parts in order, and the manifest that names it.

    Parts may share memory with the source arrays: do not modify those until the blob is stored.
    """

    parts: Sequence[Part]
    manifest: Manifest


def encode_tensors(
    tensors: Mapping[str, Floats], codec: str, squares: bool = False
) -> PreparedBlob:
    """Encode float32 tensors, sorted by name, as one blob.

    `codec` is any of `codecs`. With `squares` (deltas) the header carries the sum
    of squares of each tensor as it will be decoded. The same tensors give the same bytes on any
    machine.
    """
    names = sorted(tensors)
    codecs = {name: tensor_codec(codec, tensors[name].shape) for name in names}
    encoded = [(name, encoded_view(tensors[name], codecs[name])) for name in names]
    sums = None
    if squares:
        sums = [
            square_sum(decode(part, codecs[name], tensors[name].size)) for name, part in encoded
        ]
    shapes = {name: tensors[name].shape for name in names}
    return blob_of_encoded(shapes, [(name, [part]) for name, part in encoded], codec, sums)


def encode_raw(arrays: Mapping[str, npt.NDArray[Any]]) -> PreparedBlob:
    """Encode float32, int64 or uint8 arrays without conversion, for checkpoints.

    Wider elements come first, so that all are aligned; within one width, sorted by name.
    """
    dtypes = {name: raw_dtype(name, array) for name, array in arrays.items()}
    names = sorted(arrays, key=lambda name: (-arrays[name].dtype.itemsize, name))
    payload = [np.ascontiguousarray(arrays[name]).reshape(-1).view(np.uint8).data for name in names]
    specs = [(name, dtypes[name], arrays[name].shape) for name in names]
    start, manifest = build_header(specs, chunk_digests(payload), RAW)
    return PreparedBlob((start, *(part for part in payload if part.nbytes)), manifest)


def build_header(
    specs: Sequence[tuple[str, str, tuple[int, ...]]],
    chunks: tuple[bytes, ...],
    codec: str,
    sums: Sequence[float] | None = None,
    shapes: tuple[tuple[int, ...], ...] | None = None,
    active: Sequence[int] = (),
    checksum: int | None = None,
) -> tuple[bytes, Manifest]:
    """Encodes a blob's header, and returns it with the manifest that identifies the blob.

    `specs` are the tensors' name, dtype and shape in payload order, `chunks` the digests of the
    payload's chunks, and `sums` the tensors' sums of squares. `BlobHeader` describes the rest.
    """
    squares = None if sums is None else tuple(sums)
    header = BlobHeader(lay_out(specs), chunks, squares, shapes, tuple(active), checksum)
    start = render_header(header)
    assert len(start) <= HEADER_BYTES_MAX, f"a header of {len(start)} bytes"
    size_bytes = len(start) + header.payload_bytes
    digest = blake3(start).digest()
    return start, Manifest(bytes=size_bytes, digest=digest, codec=codec)


def open_tensors(
    store: RangeReader, key: str, manifest: Manifest, will_read_all: bool = False
) -> TensorBlob:
    """Read and check a blob's header; the payload is read on demand.

    The first request brings some of the payload too. With `will_read_all` it takes all of a blob
    of up to 8 MiB, and no byte is fetched twice. Otherwise a larger blob's first 64 KiB are fetched
    again when needed, which costs less than joining them to the rest of the first chunk.

    Raises BlobMissing, or BlobCorrupt when it is not the blob that the manifest names.
    """
    is_small = manifest.bytes <= CHUNK_BYTES
    first_bytes = min(
        CHUNK_BYTES if is_small and will_read_all else FIRST_READ_BYTES, manifest.bytes
    )
    try:
        start, rest = _read_header(store, key, manifest, first_bytes, bypass_cache=False)
    except BlobCorrupt:  # a cache may have served damaged bytes
        start, rest = _read_header(store, key, manifest, first_bytes, bypass_cache=True)
    header_bytes = len(start)
    header = parse_header(start, key)
    if header_bytes + header.payload_bytes != manifest.bytes:
        raise BlobCorrupt(f"blob {key}: its tensors do not fill {manifest.bytes} bytes")
    wanted = _DTYPE_OF_CODEC.get(manifest.codec)
    known = _RAW_DTYPES if manifest.codec == RAW else (wanted,)
    has_known_dtypes = all(entry.dtype in known for entry in header.entries)
    if not has_known_dtypes or not _has_matching_shapes(header, manifest):
        raise BlobCorrupt(f"blob {key}: its tensors are not coded in {manifest.codec}")
    prefetched = rest if is_small or will_read_all else b""
    return TensorBlob(store, key, manifest, header, prefetched)


def _read_header(
    store: RangeReader, key: str, manifest: Manifest, first_bytes: int, bypass_cache: bool
) -> tuple[bytes, Part]:
    """The header's verified bytes, and the unverified payload that came with them."""
    first = memoryview(store.read(key, 0, first_bytes, bypass_cache))
    size = LENGTH_BYTES + int.from_bytes(first[:LENGTH_BYTES], "little")
    start = bytes(first[:size])
    if size > min(manifest.bytes, HEADER_BYTES_MAX) or len(start) < LENGTH_BYTES:
        raise BlobCorrupt(f"blob {key}: a header of {size} bytes in {manifest.bytes}")
    if size > len(start):
        start += bytes(store.read(key, len(start), size, bypass_cache))
    if blake3(start).digest() != manifest.digest:
        raise BlobCorrupt(f"blob {key}: its header does not match {manifest.digest.hex()[:16]}")
    return start, first[size:]


def read_tensors(store: RangeReader, key: str, manifest: Manifest) -> dict[str, Floats]:
    """Read and check a whole blob of float32 tensors, in the order of their names."""
    blob = open_tensors(store, key, manifest, will_read_all=True)
    return {name: blob.read(name) for name in blob.names}


def read_raw(store: RangeReader, key: str, manifest: Manifest) -> dict[str, npt.NDArray[Any]]:
    """Read and check a whole blob that `encode_raw` made, in payload order."""
    blob = open_tensors(store, key, manifest, will_read_all=True)
    return {name: blob.read_raw(name) for name in blob.names}


class TensorBlob:
    """An opened blob whose header was checked. Safe to read from several threads.

    It keeps the last chunk it read, so a pass over the tensors in order reads each chunk once.
    """

    def __init__(
        self,
        store: RangeReader,
        key: str,
        manifest: Manifest,
        header: BlobHeader,
        head: Part = b"",
        source: Callable[[int], memoryview] | None = None,
    ) -> None:
        """Wraps a blob whose `header` was read and verified; see `open_tensors`."""
        self.key = key
        self.codec = manifest.codec
        self.checksum = header.checksum
        self._store = store
        self._manifest = manifest
        self.header = header
        self._prefetched = head  # the start of the payload, read with the header; not verified
        # Loads chunks in place of `read_chunk`. That method is not stored as the default, since
        # the reference cycle would keep the cached chunk alive.
        self._chunk_source = source
        self._payload_start = manifest.bytes - header.payload_bytes
        self._entries = {entry.name: index for index, entry in enumerate(header.entries)}
        self._lock = threading.Lock()
        self._cached_chunk: memoryview | None = None
        self._cached_index = 0

    @property
    def names(self) -> tuple[str, ...]:
        """The tensors' names, in payload order."""
        return tuple(self._entries)

    def shape(self, name: str) -> tuple[int, ...]:
        index = self._entries[name]
        shapes = self.header.shapes
        return self.header.entries[index].shape if shapes is None else shapes[index]

    def squares(self, name: str) -> float | None:
        """The tensor's sum of squares according to the header, if the header has sums."""
        sums = self.header.squares
        return None if sums is None else sums[self._entries[name]]

    def active_elements(self, name: str) -> int:
        """How many of the tensor's elements had a gradient, according to a delta's header."""
        counts = self.header.active
        elements = math.prod(self.shape(name))
        return min(elements, counts[self._entries[name]]) if counts else elements

    def iter_elements(self, name: str, elements_max: int) -> Iterator[Floats]:
        """The tensor's elements, float32 and 1-D, in order, `elements_max` at a time.

        Only verified data is yielded. Raises BlobMissing or BlobCorrupt.
        """
        blocks = QUANTIZERS.get(tensor_codec(self.codec, self.shape(name)))
        assert blocks is None or elements_max % blocks.elements == 0, "whole blocks at a time"
        elements = math.prod(self.shape(name))
        for first in range(0, elements, elements_max):
            yield self.read_elements(name, first, min(first + elements_max, elements))

    def iter_bf16_bits(self, name: str, elements_max: int) -> Iterator[npt.NDArray[np.uint16]]:
        """Like `iter_elements`, but yields the undecoded bit patterns of a bf16 blob."""
        assert self.codec == "bf16", self.codec
        entry = self._entry(name)
        for start in range(entry.start, entry.stop, elements_max * 2):
            stop = min(start + elements_max * 2, entry.stop)
            yield np.frombuffer(self._read_payload(start, stop), np.uint16)

    def read(self, name: str) -> Floats:
        """The whole tensor in its shape, as a new array."""
        if self.codec == LOSSLESS:
            return self.read_raw(name)
        shape = self.shape(name)
        return self.read_elements(name, 0, math.prod(shape)).reshape(shape).copy()

    def read_raw(self, name: str) -> npt.NDArray[Any]:
        """The whole array in its own dtype, as a new array."""
        entry = self._entry(name)
        payload = self.read_bytes(name, 0, self.size_bytes(name))
        values: npt.NDArray[Any] = payload.view(_RAW_DTYPES[entry.dtype])
        return values.reshape(entry.shape)

    def size_bytes(self, name: str) -> int:
        """The stored size of a tensor."""
        entry = self._entry(name)
        return entry.stop - entry.start

    def read_bytes(self, name: str, start: int, stop: int) -> npt.NDArray[np.uint8]:
        """A range of a tensor's stored bytes, as a new array. Holds one chunk at a time."""
        assert 0 <= start <= stop <= self.size_bytes(name), (name, start, stop)
        origin = self._entry(name).start + start
        done = 0
        if start < stop:  # a blob that is shorter than its header claims fails before allocation
            self._read_cached_chunk(origin // CHUNK_BYTES)
        result = allocate_bytes(stop - start)
        while done < result.size:
            index, offset = divmod(origin + done, CHUNK_BYTES)
            size = min(CHUNK_BYTES - offset, result.size - done)
            result[done : done + size] = self._read_cached_chunk(index)[offset : offset + size]
            done += size
        return result

    def view_bytes(self, name: str, start: int, stop: int) -> Part:
        """Like `read_bytes`, but read-only, and without a copy if the range is within one chunk."""
        origin = self._entry(name).start
        return self._read_payload(origin + start, origin + stop)

    def read_elements(self, name: str, first: int, last: int) -> Floats:
        """Decode elements [first, last). In a quantized tensor, `first` must start a block."""
        codec = tensor_codec(self.codec, self.shape(name))
        start, stop = (encoded_bytes(count, codec) for count in (first, last))
        try:
            return decode(self.view_bytes(name, start, stop), codec, last - first)
        except ValueError as error:
            raise BlobCorrupt(f"blob {self.key}: {name}: {error}") from None

    def _entry(self, name: str) -> TensorEntry:
        return self.header.entries[self._entries[name]]

    def _read_payload(self, start: int, stop: int) -> Part:
        """Verified payload bytes: a view if they are within one chunk, else a copy."""
        first = start // CHUNK_BYTES
        last = max(start, stop - 1) // CHUNK_BYTES
        if start == stop:
            return b""
        parts = []
        for index in range(first, last + 1):
            origin = index * CHUNK_BYTES
            parts.append(self._read_cached_chunk(index)[max(0, start - origin) : stop - origin])
        return parts[0] if len(parts) == 1 else b"".join(parts)

    @property
    def chunk_count(self) -> int:
        return len(self.header.chunks)

    def with_chunk_source(self, source: Callable[[int], memoryview]) -> TensorBlob:
        """A new reader of this blob that gets its verified chunks from `source(index)`."""
        return TensorBlob(
            self._store, self.key, self._manifest, self.header, self._prefetched, source
        )

    def read_chunk(self, index: int, store: RangeReader | None = None) -> memoryview:
        """Read and verify one chunk without caching it, from `store` if given.

        Retries a digest mismatch once, since the network or a cache may be at fault. Raises
        BlobMissing or BlobCorrupt.
        """
        reader = store or self._store
        start = index * CHUNK_BYTES
        stop = min(start + CHUNK_BYTES, self.header.payload_bytes)
        for bypass_cache in (False, True):
            # The start of chunk 0 may have been read together with the header.
            data = b"" if index else self._prefetched
            if data and bypass_cache:
                # Repeat that first read exactly: a cache replaces only a range that it has served.
                again = reader.read(self.key, 0, self._payload_start + len(data), bypass_cache)
                data = memoryview(again)[self._payload_start :]
            first = self._payload_start + start + len(data)
            last = self._payload_start + stop
            if first < last:
                rest = reader.read(self.key, first, last, bypass_cache)
                data = b"".join((data, rest)) if data else rest
            if blake3(data).digest() == self.header.chunks[index]:
                return memoryview(data)
        raise BlobCorrupt(f"blob {self.key}: chunk {index} does not match its digest")

    def _read_cached_chunk(self, index: int) -> memoryview:
        """A verified chunk. It is read only if it is not the one that was read last."""
        with self._lock:
            if self._cached_chunk is None or self._cached_index != index:
                self._cached_chunk = None  # free the old chunk before loading the next
                load = self._chunk_source or self.read_chunk
                self._cached_chunk = load(index)
                self._cached_index = index
            return self._cached_chunk


def blob_of_encoded(
    shape_of: Mapping[str, tuple[int, ...]],
    encoded: Sequence[tuple[str, Sequence[memoryview]]],
    codec: str,
    sums: Sequence[float] | None,
    active: Sequence[int] = (),
) -> PreparedBlob:
    """Assembles a blob from tensors that are already encoded, each as a name and its parts.

    The header gets each tensor's sum of squares (`sums`), its number of elements that had a
    gradient (`active`) and, in a quantized blob, its decoded shape.
    """
    payload = [part for _, parts in encoded for part in parts]
    shapes = tuple(shape_of[name] for name, _ in encoded)
    if sum(active) == sum(map(math.prod, shapes)):
        active = ()  # the header leaves the counts out if all elements had a gradient
    specs = [entry_spec(name, shape_of[name], codec) for name, _ in encoded]
    decoded = shapes if codec in QUANTIZERS else None
    start, manifest = build_header(specs, chunk_digests(payload), codec, sums, decoded, active)
    return PreparedBlob((start, *(part for part in payload if part.nbytes)), manifest)


def _has_matching_shapes(header: BlobHeader, manifest: Manifest) -> bool:
    """Whether exactly the quantized blobs have decoded shapes, and these fit their sizes."""
    if manifest.codec not in QUANTIZERS:
        return header.shapes is None
    return header.shapes is not None and all(
        entry.shape == (tensor_bytes(manifest.codec, shape),)
        for entry, shape in zip(header.entries, header.shapes, strict=True)
    )


def entry_spec(name: str, shape: tuple[int, ...], codec: str) -> tuple[str, str, tuple[int, ...]]:
    """Name, dtype and shape in the header; a quantized tensor is stored as bytes."""
    stored = (tensor_bytes(codec, shape),) if codec in QUANTIZERS else shape
    return name, _DTYPE_OF_CODEC[codec], stored


def chunk_digests(payload: Iterable[memoryview]) -> tuple[bytes, ...]:
    """The digest of each chunk of the concatenated parts."""
    digests = []
    hasher = blake3()
    remaining = CHUNK_BYTES
    for part in payload:
        while part.nbytes:
            piece = part[:remaining]
            part = part[remaining:]
            hasher.update(piece)
            remaining -= piece.nbytes
            if remaining == 0:
                digests.append(hasher.digest())
                hasher = blake3()
                remaining = CHUNK_BYTES
    if remaining < CHUNK_BYTES:
        digests.append(hasher.digest())
    return tuple(digests)


def raw_dtype(name: str, array: npt.NDArray[Any]) -> str:
    """The header's name for the dtype of a raw array."""
    for tag, dtype in _RAW_DTYPES.items():
        if array.dtype == dtype:
            return tag
    raise AssertionError(f"{name}: {array.dtype} is not one of {', '.join(_RAW_DTYPES)}")
