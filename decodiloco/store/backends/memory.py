"""A thread-safe blob store in a dictionary: the reference implementation."""

from __future__ import annotations

from collections.abc import Sequence
from threading import Lock

from decodiloco.errors import BlobMissing
from decodiloco.store.blobs import (
    JoinedParts,
    Part,
    check_range,
    check_same_size,
    checked_key,
    checked_prefix,
)
from streams.subjects import check_name

_stores: dict[str, MemoryStore] = {}
_stores_lock = Lock()


class MemoryStore:
    """A store whose blobs last as long as the process."""

    def __init__(self, name: str) -> None:
        self.url = f"memory://{check_name(name, 'store')}"
        self._blobs: dict[str, bytes] = {}
        self._lock = Lock()

    def put(self, key: str, parts: Sequence[Part]) -> None:
        blob = b"".join(JoinedParts(parts))
        with self._lock:
            stored = self._blobs.setdefault(checked_key(key), blob)
        check_same_size(key, len(stored), len(blob))

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        blob = self._blobs.get(checked_key(key))
        if blob is None:
            raise BlobMissing(f"blob {key} is not in {self.url}")
        check_range(key, start, stop, len(blob))
        return memoryview(blob)[start:stop]

    def size(self, key: str) -> int | None:
        blob = self._blobs.get(checked_key(key))
        return None if blob is None else len(blob)

    def keys(self, prefix: str) -> list[str]:
        checked_prefix(prefix)
        with self._lock:
            return sorted(key for key in self._blobs if key.startswith(prefix))

    def keys_after(self, prefix: str, after: str, limit: int) -> list[str]:
        return [key for key in self.keys(prefix) if key > prefix + after][:limit]

    def delete(self, key: str) -> None:
        with self._lock:
            self._blobs.pop(checked_key(key), None)

    def close(self) -> None:
        """The blobs stay available to the next `memory_store` call with this name."""


def memory_store(name: str) -> MemoryStore:
    """The one store of this name in the process."""
    with _stores_lock:
        if name not in _stores:
            _stores[name] = MemoryStore(name)
        return _stores[name]
