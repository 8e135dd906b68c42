"""Keeps the version that a merge has just stored, so that the next one need not read it back."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from threading import Lock

from decodiloco.config import HereConfig
from decodiloco.process.resources import free_memory_bytes
from decodiloco.store.blobs import BlobStore, JoinedParts, LazyParts, Part, check_range


def cache_bytes(here: HereConfig) -> int:
    """`auto` leaves room for the buffers of merges, and for learners on the same machine."""
    return free_memory_bytes() // 4 if here.cache_mb == "auto" else here.cache_mb * 10**6


class WrittenVersions:
    """Reads from the blobs of each fragment's newest version, and from `store` for all others.

    Fragments are merged in turn, so evicting the least recently used would never hit. Those that
    fit into `bytes_max` first stay instead. Keys end in digests, so no entry can be out of date.
    """

    def __init__(self, store: BlobStore, bytes_max: int) -> None:
        self.url = store.url
        self._store = store
        self._bytes_max = bytes_max
        self._lock = Lock()
        self._blobs: dict[str, JoinedParts] = {}
        self._keys: dict[int, list[str]] = {}  # by fragment

    def keep(self, fragment: int, blobs: Iterable[tuple[str, Sequence[Part]]]) -> None:
        """Replaces the fragment's blobs with these, which are durable, if they fit.

        A blob that was built in a file is not kept: a folder has the operating system's cache.
        """
        new = {key: JoinedParts(each) for key, each in blobs if not isinstance(each, LazyParts)}
        with self._lock:
            for key in self._keys.pop(fragment, ()):
                del self._blobs[key]
            size_bytes = sum(each.nbytes for each in (*self._blobs.values(), *new.values()))
            if size_bytes <= self._bytes_max:
                self._blobs |= new
                self._keys[fragment] = list(new)

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        """See `BlobStore.read`."""
        blob = self._blobs.get(key)
        if blob is None or bypass_cache:
            return self._store.read(key, start, stop, bypass_cache)
        check_range(key, start, stop, blob.nbytes)
        return blob.view_range(start, stop)
