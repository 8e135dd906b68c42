"""Reads a blob of tensors for copying, between the store and a learner's disk."""

from __future__ import annotations

from functools import lru_cache, partial

from blake3 import blake3

from decodiloco.errors import BlobCorrupt
from decodiloco.store.blobs import LazyPart, Part
from decodiloco.store.formats.header import CHUNK_BYTES, LENGTH_BYTES
from decodiloco.store.formats.tensors import RangeReader, open_tensors
from streams.manifest import Manifest


class Prefetched:
    """A reader of one blob, whose first `size_bytes` are read in one request."""

    def __init__(self, store: RangeReader, key: str, size_bytes: int) -> None:
        self._store = store
        self._head = memoryview(store.read(key, 0, size_bytes))

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        """See `BlobStore.read`."""
        head = self._head
        if bypass_cache or start >= len(head):
            return self._store.read(key, start, stop, bypass_cache)
        if stop <= len(head):
            return head[start:stop]
        return b"".join((head[start:], self._store.read(key, len(head), stop)))


def checked_parts(source: RangeReader, key: str, manifest: Manifest) -> list[LazyPart]:
    """Header and chunks of a blob. Each chunk is read and checked when it is loaded.

    Raises BlobMissing or BlobCorrupt, as loading does.
    """
    reader = Prefetched(source, key, min(manifest.bytes, CHUNK_BYTES))
    blob, header = open_tensors(reader, key, manifest), _read_header(reader, key, manifest)
    read_chunk = lru_cache(maxsize=1)(blob.read_chunk)  # a store's parts need not align with them
    starts = range(len(header), manifest.bytes, CHUNK_BYTES)
    chunks = [
        (min(CHUNK_BYTES, manifest.bytes - start), partial(read_chunk, index))
        for index, start in enumerate(starts)
    ]
    return [(len(header), lambda: header), *chunks]


def _read_header(reader: RangeReader, key: str, manifest: Manifest) -> bytes:
    for bypass_cache in (False, True):
        length = int.from_bytes(reader.read(key, 0, LENGTH_BYTES, bypass_cache), "little")
        stop = min(LENGTH_BYTES + length, manifest.bytes)
        header = bytes(reader.read(key, 0, stop, bypass_cache))
        if blake3(header).digest() == manifest.digest:
            return header
    raise BlobCorrupt(f"blob {key}: its header does not match {manifest.digest.hex()[:16]}")
