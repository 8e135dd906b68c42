"""Builds a blob of tensors from pieces that several threads write in any order.

The header contains the digests of all chunks, so it is written last; its length is known from the
start. A thread writes and hashes its piece at once, while that is in the processor's cache.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from threading import Lock

import numpy as np
from blake3 import blake3

from decodiloco.exact import checksum
from decodiloco.store.blobs import LazyPart, LazyParts
from decodiloco.store.byte_buffer import ByteBuffer, Bytes, allocate_buffer, allocate_in_memory
from decodiloco.store.formats.codecs import (
    LOSSLESS,
    QUANTIZERS,
    encoded_bytes,
    tensor_codec,
)
from decodiloco.store.formats.header import CHUNK_BYTES, ITEM_BYTES, lay_out
from decodiloco.store.formats.tensors import Floats, PreparedBlob, build_header, entry_spec
from streams.manifest import Manifest

_ITEM_BYTES = ITEM_BYTES["F32"]

Allocate = Callable[[int], ByteBuffer]


class BlobBuilder:
    """A blob under construction, with tensors sorted by name. Its buffer holds the whole blob."""

    def __init__(
        self,
        shapes: Mapping[str, tuple[int, ...]],
        codec: str = LOSSLESS,
        allocate: Allocate = allocate_buffer,
        has_checksum: bool = False,
    ) -> None:
        """Lays out a blob for tensors of these shapes, and allocates a buffer for all of it."""
        # Writers append the checksum of each piece; the header stores their combined value.
        self.checksums: list[int] | None = [] if has_checksum else None
        self._shapes = {name: shapes[name] for name in sorted(shapes)}
        self._codec = codec
        self._specs = [entry_spec(name, shape, codec) for name, shape in self._shapes.items()]
        entries = lay_out(self._specs)
        self._entries = {entry.name: entry for entry in entries}
        nbytes = entries[-1].stop if entries else 0
        starts = range(0, nbytes, CHUNK_BYTES)
        # The header has a digest for each chunk. Zeros in their place give its final length.
        blank_header, _ = self._header((bytes(32),) * len(starts))
        self._payload_start = len(blank_header)
        self._buffer = allocate(self._payload_start + nbytes)
        self._chunks = [
            _Chunk(
                self._payload_start + start, self._payload_start + min(start + CHUNK_BYTES, nbytes)
            )
            for start in starts
        ]

    def tensor(self, name: str, is_rewritten: bool = False) -> TensorWriter:
        """A writer for one float32 tensor, which fills the tensor's place in the blob.

        `is_rewritten` says that the caller writes intermediate values first. If the blob is in a
        file, those go to a draft buffer in memory, and only the final ones to the file. All tensors
        share that buffer, so finalize each before the next one is begun.
        """
        assert self._codec == LOSSLESS
        start = self._payload_start + self._entries[name].start
        elements = math.prod(self._shapes[name])
        needs_draft = is_rewritten and not self._buffer.is_in_memory
        draft_buffer = self._draft_buffer if needs_draft else None

        def finalize(offset: int, piece: Bytes) -> None:
            self._finalize(start + offset, piece)

        if draft_buffer:
            return TensorWriter(elements, draft_buffer, 0, finalize)
        return TensorWriter(elements, self._buffer, start, finalize)

    def codec_of(self, name: str) -> str:
        return tensor_codec(self._codec, self._shapes[name])

    def reserve(self, name: str, first: int, stop: int) -> Bytes:
        """An array to encode these elements into, which `write` need not copy."""
        return self._buffer.reserve(self._offset(name, first), self._offset(name, stop))

    def write(self, name: str, first: int, coded: memoryview) -> None:
        """Finalizes encoded elements from `first` on, which starts a block."""
        self._finalize(self._offset(name, first), np.frombuffer(coded, np.uint8))

    def build(self) -> PreparedBlob:
        """Writes the header and returns the blob. All elements must be finalized."""
        header, manifest = self._header(tuple(chunk.digest() for chunk in self._chunks))
        buffer = self._buffer
        assert manifest.bytes == buffer.nbytes, "the header's length does not depend on digests"
        if buffer.is_in_memory:
            payload = buffer.view(self._payload_start, buffer.nbytes)
            return PreparedBlob((header, payload) if self._chunks else (header,), manifest)
        buffer.commit(0, np.frombuffer(header, np.uint8))
        # A lazy part is a size and a function that gives the bytes, so the file is read on demand.
        parts: list[LazyPart] = [(len(header), lambda: header)]
        parts += [
            (chunk.stop - chunk.start, partial(buffer.view, chunk.start, chunk.stop))
            for chunk in self._chunks
        ]
        return PreparedBlob(LazyParts(parts, buffer), manifest)

    @cached_property
    def _draft_buffer(self) -> ByteBuffer | None:
        return allocate_in_memory(max(entry.stop - entry.start for entry in self._entries.values()))

    def _offset(self, name: str, element: int) -> int:
        start = self._payload_start + self._entries[name].start
        return start + encoded_bytes(element, self.codec_of(name))

    def _header(self, digests: tuple[bytes, ...]) -> tuple[bytes, Manifest]:
        shapes = tuple(self._shapes.values()) if self._codec in QUANTIZERS else None
        total = None if self.checksums is None else checksum(self.checksums)
        return build_header(self._specs, digests, self._codec, None, shapes, checksum=total)

    def _finalize(self, start: int, piece: Bytes) -> None:
        """Stores final bytes at offset `start`, and adds them to the digests of their chunks."""
        self._buffer.commit(start, piece)
        while piece.nbytes:
            chunk = self._chunks[(start - self._payload_start) // CHUNK_BYTES]
            inside = piece[: chunk.stop - start]
            piece = piece[chunk.stop - start :]
            chunk.add(start, inside.data, self._buffer)
            start = chunk.stop


class _Chunk:
    """The digest of one chunk, from pieces that come in any order. No thread waits for another."""

    def __init__(self, start: int, stop: int) -> None:
        self.start = start
        self.stop = stop
        self._hasher = blake3()
        self._hashed_to = start
        self._missing_bytes = stop - start
        self._waiting_pieces: dict[int, int] = {}  # start to stop, of pieces not yet hashed
        self._lock = Lock()

    def add(self, start: int, piece: memoryview, buffer: ByteBuffer) -> None:
        """Adds a piece to the chunk's hash, which must take the bytes in order.

        A piece that comes before its turn is only noted. The thread that fills the gap before it
        reads it back from `buffer` and hashes it.
        """
        with self._lock:
            self._missing_bytes -= piece.nbytes
            assert self._missing_bytes >= 0, "finalized twice"
            if start != self._hashed_to:
                self._waiting_pieces[start] = start + piece.nbytes
                return
        while True:
            self._hasher.update(piece)
            with self._lock:
                start = self._hashed_to = start + piece.nbytes
                if (stop := self._waiting_pieces.pop(start, None)) is None:
                    return
            piece = buffer.view(start, stop)

    def digest(self) -> bytes:
        assert self._hashed_to == self.stop, "some elements were never finalized"
        return self._hasher.digest()


@dataclass(slots=True)
class TensorWriter:
    """One tensor of a BlobBuilder, as a `decodiloco.merge.tensor_buffer.TensorBuffer`."""

    elements: int
    _buffer: ByteBuffer
    _start_byte: int
    _finalize: Callable[[int, Bytes], None]

    def reserve(self, start: int, stop: int) -> Floats:
        return self._buffer.reserve(self._offset(start), self._offset(stop)).view(np.float32)

    def commit(self, start: int, piece: Floats) -> None:
        self._buffer.commit(self._offset(start), piece.view(np.uint8))

    def read(self, start: int, stop: int) -> Floats:
        return self._buffer.read(self._offset(start), self._offset(stop)).view(np.float32)

    def finalize(self, start: int, piece: Floats) -> None:
        self._finalize(start * _ITEM_BYTES, piece.view(np.uint8))

    def _offset(self, element: int) -> int:
        return self._start_byte + element * _ITEM_BYTES
