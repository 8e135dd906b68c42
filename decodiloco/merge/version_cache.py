"""Holds one version of each fragment in a process: in memory, or in files where that is short.

The files have no name, so the kernel frees them when the process ends. Nothing here is durable:
`decodiloco.merge.versions` rebuilds what is lost.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from threading import Lock

from decodiloco.config import HereConfig
from decodiloco.merge.order import VersionName
from decodiloco.process.resources import free_memory_bytes
from decodiloco.store.blobs import BlobReader, JoinedParts, Part, check_range
from decodiloco.store.byte_buffer import ByteBuffer, FileBuffer, MemoryBuffer, VersionPool
from streams.value import Value

STATE_BYTES_PER_ELEMENT = 10  # weights and momentum in float32, and the residual in bf16
# Fragments are merged in turn, so one that is this far behind has moved to another merger.
VERSIONS_BEHIND_MAX = 64


class HeldBlobs:
    """Reads the blobs that this process holds, and all others from the store."""

    def __init__(self, store: BlobReader, blobs: Iterable[tuple[str, Sequence[Part]]] = ()) -> None:
        self.url = store.url
        self.parts = dict(blobs)
        self._store = store
        self._joined = {key: JoinedParts(parts) for key, parts in self.parts.items()}

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        """See `BlobStore.read`."""
        blob = self._joined.get(key)
        if blob is None:
            return self._store.read(key, start, stop, bypass_cache)
        check_range(key, start, stop, blob.nbytes)
        return blob.view_range(start, stop)


class HeldVersion(Value):
    """A version in the cache. Unless it `is_whole`, the blobs have only the weights."""

    name: VersionName
    blobs: HeldBlobs
    is_whole: bool = True


class VersionCache:
    """The version that this process holds of each fragment; thread-safe.

    Files go to `folder`, or to TMPDIR.
    Fragments are merged in turn, so evicting the least recently used would never hit. Those that
    fit into `memory_bytes_max` first keep their place instead.
    """

    def __init__(self, memory_bytes_max: int | None = None, folder: Path | None = None) -> None:
        if memory_bytes_max is None:  # the rest is for merges under way, and for local learners
            memory_bytes_max = free_memory_bytes() // 4
        self.memory_bytes_max = memory_bytes_max
        self._folder = folder
        self._pool = VersionPool()
        self._lock = Lock()
        self._held: dict[int, HeldVersion] = {}
        self._memory_bytes: dict[int, int] = {}  # by fragment

    @classmethod
    def of(cls, here: HereConfig, folder: Path) -> VersionCache:
        """A cache of the size that this machine's settings give."""
        return cls(None if here.cache_mb == "auto" else here.cache_mb * 10**6, folder)

    def get(self, fragment: int) -> HeldVersion | None:
        return self._held.get(fragment)

    def keep(self, held: HeldVersion) -> None:
        """Replaces the version of this fragment, and drops fragments that are far behind it."""
        self._held[held.name.fragment] = held
        for fragment, other in self._held.copy().items():
            if other.name.version < held.name.version - VERSIONS_BEHIND_MAX:
                self.drop(fragment)

    def drop(self, fragment: int) -> None:
        with self._lock:
            self._held.pop(fragment, None)
            self._memory_bytes.pop(fragment, None)

    def reserve_memory(self, version: VersionName) -> bool:
        """Gives the version's fragment a place in memory; returns whether it has one."""
        size_bytes = STATE_BYTES_PER_ELEMENT * sum(tensor.elements for tensor in version.tensors)
        with self._lock:
            if sum(self._memory_bytes.values()) + size_bytes <= self.memory_bytes_max:
                self._memory_bytes[version.fragment] = size_bytes
            return version.fragment in self._memory_bytes

    def allocate(self, version: VersionName, nbytes: int) -> ByteBuffer:
        """A buffer for a blob of this version's fragment."""
        if self.reserve_memory(version):
            return MemoryBuffer(nbytes, self._pool)
        return FileBuffer(nbytes, self._folder)
