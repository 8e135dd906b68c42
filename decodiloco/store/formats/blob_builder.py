"""Builds a blob of tensors from pieces that several threads write in any order.

The header contains the digests of all chunks, so the payload is buffered until the last one is
known. Each chunk is hashed as soon as it is complete.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial
from threading import Lock, Semaphore
from typing import Protocol, TypeVar

import numpy as np
from blake3 import blake3

from decodiloco.store.blobs import LazyPart, LazyParts
from decodiloco.store.byte_buffer import ByteBuffer, Bytes, FileBuffer, allocate_buffer
from decodiloco.store.formats.codecs import (
    LOSSLESS,
    QUANTIZERS,
    encoded_bytes,
    encoded_view,
    tensor_bytes,
    tensor_codec,
)
from decodiloco.store.formats.header import CHUNK_BYTES, ITEM_BYTES, TensorEntry, lay_out
from decodiloco.store.formats.tensors import Floats, PreparedBlob, build_header

_DTYPE = "F32"
_ITEM_BYTES = ITEM_BYTES[_DTYPE]

PENDING_WRITES_MAX = 32
"""Finalized pieces that may wait to be written to the file. A merge's pieces are 1 MiB each."""

T = TypeVar("T")


class Submit(Protocol):
    """Runs work in the background, starting it in the order of submission."""

    def __call__(self, work: Callable[[], T], /) -> Future[T]: ...


class BlobBuilder:
    """A blob under construction, with tensors sorted by name.

    Hashing and file writes run in the background through `submit`.
    """

    def __init__(
        self,
        shapes: Mapping[str, tuple[int, ...]],
        submit: Submit,
        codec: str = LOSSLESS,
        memory_bytes_max: float = math.inf,
    ) -> None:
        self._shapes = {name: shapes[name] for name in sorted(shapes)}
        self._codec = codec
        self._specs = [_spec(name, shape, codec) for name, shape in self._shapes.items()]
        entries = lay_out(self._specs)
        self._entries = {entry.name: entry for entry in entries}
        self._nbytes = nbytes = entries[-1].stop if entries else 0
        self._buffer = FileBuffer(nbytes) if nbytes > memory_bytes_max else allocate_buffer(nbytes)
        self._submit = submit if nbytes > CHUNK_BYTES else run_now  # one chunk: nothing overlaps
        starts = range(0, nbytes, CHUNK_BYTES)
        self._missing_bytes = [min(CHUNK_BYTES, nbytes - start) for start in starts]
        self._digests: list[Future[bytes] | None] = [None for _ in starts]
        self._writes: list[list[Future[None]]] = [[] for _ in starts]
        self._write_slots = Semaphore(PENDING_WRITES_MAX)
        self._lock = Lock()

    def tensor(self, name: str) -> TensorWriter:
        """A float32 tensor, to write in place."""
        assert self._codec == LOSSLESS
        return TensorWriter(self, self._buffer, self._entries[name])

    def encode(self, name: str, first: int, values: Floats) -> memoryview:
        """Finalizes elements from `first` on, which starts a block. Returns their coded bytes."""
        codec = tensor_codec(self._codec, self._shapes[name])
        coded = encoded_view(values, codec)
        start = self._entries[name].start + encoded_bytes(first, codec)
        piece = self._buffer.reserve(start, start + coded.nbytes)
        piece[:] = np.frombuffer(coded, np.uint8)
        self.finalize(start, piece)
        return coded

    def build(self) -> PreparedBlob:
        """Wait for the last digests and return the blob. All elements must be finalized."""
        assert not any(self._missing_bytes), "some elements were never finalized"
        chunks = tuple(digest.result() for digest in self._digests if digest is not None)
        shapes = tuple(self._shapes.values()) if self._codec in QUANTIZERS else None
        header, manifest = build_header(self._specs, chunks, self._codec, None, shapes)
        if self._buffer.is_in_memory:
            payload = self._buffer.view(0, self._nbytes)
            return PreparedBlob((header, payload) if self._nbytes else (header,), manifest)
        parts = [(len(header), lambda: header), *map(self._lazy_part, range(len(chunks)))]
        return PreparedBlob(LazyParts(parts), manifest)

    def finalize(self, start: int, piece: Bytes) -> None:
        """Commit the final value of these payload bytes. The caller must not modify `piece`."""
        if self._buffer.is_in_memory:
            written = None
            self._buffer.commit(start, piece)
        else:
            self._write_slots.acquire()
            written = self._submit(partial(self._write, start, piece))
        stop = start + piece.nbytes
        while start < stop:
            index = start // CHUNK_BYTES
            end = min(stop, (index + 1) * CHUNK_BYTES)
            with self._lock:
                if written is not None:
                    self._writes[index].append(written)
                self._missing_bytes[index] -= end - start
                missing = self._missing_bytes[index]
            assert missing >= 0, "finalized twice"
            if not missing:
                self._digests[index] = self._submit(partial(self._digest, index))
            start = end

    def _lazy_part(self, index: int) -> LazyPart:
        size_bytes = min(CHUNK_BYTES, self._nbytes - index * CHUNK_BYTES)
        return size_bytes, lambda: self._view_chunk(index)

    def _view_chunk(self, index: int) -> memoryview:
        start = index * CHUNK_BYTES
        return self._buffer.view(start, min(start + CHUNK_BYTES, self._nbytes))

    def _write(self, start: int, piece: Bytes) -> None:
        try:
            self._buffer.commit(start, piece)
        finally:
            self._write_slots.release()

    def _digest(self, index: int) -> bytes:
        """Cannot deadlock: the chunk's writes were submitted earlier and wait for nothing."""
        for written in self._writes[index]:
            written.result()
        return blake3(self._view_chunk(index)).digest()


class TensorWriter:
    """One tensor of a BlobBuilder, as a `decodiloco.merge.tensor_buffer.TensorBuffer`."""

    def __init__(self, blob: BlobBuilder, buffer: ByteBuffer, entry: TensorEntry) -> None:
        self.elements = math.prod(entry.shape)
        self._blob = blob
        self._buffer = buffer
        self._start_byte = entry.start

    def reserve(self, start: int, stop: int) -> Floats:
        return self._buffer.reserve(self._offset(start), self._offset(stop)).view(np.float32)

    def commit(self, start: int, piece: Floats) -> None:
        self._buffer.commit(self._offset(start), piece.view(np.uint8))

    def read(self, start: int, stop: int) -> Floats:
        return self._buffer.read(self._offset(start), self._offset(stop)).view(np.float32)

    def finalize(self, start: int, piece: Floats) -> None:
        self._blob.finalize(self._offset(start), piece.view(np.uint8))

    def _offset(self, element: int) -> int:
        return self._start_byte + element * _ITEM_BYTES


def _spec(name: str, shape: tuple[int, ...], codec: str) -> tuple[str, str, tuple[int, ...]]:
    if codec in QUANTIZERS:
        return name, "U8", (tensor_bytes(codec, shape),)
    return name, _DTYPE if codec == LOSSLESS else "BF16", shape


def run_now(work: Callable[[], T]) -> Future[T]:
    """A `Submit` without threads."""
    done: Future[T] = Future()
    done.set_result(work())
    return done
