"""The simulated object store, and the port through which a process's threads reach it.

`WorldDisk` is a learner's simulated disk, and `WorldDiskClient` the port through which its
processes reach it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Protocol

from decodiloco.errors import StoreDenied, StoreUnreachable
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.blobs import CallProgress, JoinedParts, Part
from replay.world.draws import Draws
from replay.world.network import FAULT_SHARE, Network, RequestKind
from replay.world.process import Process
from streams.errors import Failure

TIMEOUT_SECONDS = 2.0
PUT = RequestKind("store", "put", TIMEOUT_SECONDS)
GET = RequestKind("store", "transfer", TIMEOUT_SECONDS)

WRITE_SECONDS = {"global": 0.01, "checkpoint": 0.25}  # only checkpoints are synced


class StoreObserver(Protocol):
    """What checks see of the store."""

    def on_put(self, process: Process, key: str, blob: bytes) -> None:
        """A thread of the process is about to upload a blob."""

    def on_request(self, process: Process, key: str) -> None:
        """The process asks for a blob. It may have given the call up before the answer comes."""

    def on_read(self, process: Process, key: str, size_bytes: int) -> None:
        """The process has got the first bytes of a blob, which retention may have deleted since."""

    def on_delete(self, key: str) -> None:
        """The store is about to delete a blob."""


class WorldStore:
    """Blobs, and how the store misbehaves at present. Faults set the public attributes."""

    def __init__(self, blobs: MemoryStore, network: Network, damaged: set[str]) -> None:
        self.blobs = blobs
        self.network = network
        self.error_share = 0.0
        self.slowness = 1.0
        self.is_full = False
        self.denies = False
        self.damages: list[str] = []  # of new deltas: "corrupt", "torn" or "missing"
        self._damaged = damaged

    def answer[T](self, draws: Draws, operation: Callable[[], T]) -> T:
        if self.denies:
            raise StoreDenied(f"store {self.blobs.url}: 403 Forbidden")
        if self.error_share and draws["store error"].random() < self.error_share:
            self.network.branches["the store answers with an error"] += 1
            raise StoreUnreachable(f"store {self.blobs.url}: 503 Service Unavailable")
        return operation()

    def put(self, draws: Draws, key: str, blob: bytes) -> None:
        if self.is_full:
            raise StoreUnreachable(f"store {self.blobs.url}: no space left on device")
        if key in self._damaged and blob_kind(key) != "outer":
            return
        self._damaged.discard(key)  # only a lost version can be stored again
        random = draws["damage"]
        may_damage = self.damages and "/delta/" in key and self.blobs.size(key) is None
        if may_damage and draws["is damaged"].random() < FAULT_SHARE:
            self._damaged.add(key)
            blob = damaged_copy(blob, random.choice(self.damages), random)
        if blob:
            self.blobs.put(key, [blob])

    def lose(self, key: str) -> None:
        """Loses a blob of a stored version, until it is stored again."""
        self._damaged.add(key)
        self.blobs.delete(key)

    def damage(self, key: str, random: Random) -> None:
        """Changes, truncates or loses a blob that is stored, for good."""
        size_bytes = self.blobs.size(key)
        if size_bytes is None or key in self._damaged:
            return
        self._damaged.add(key)
        blob = bytes(self.blobs.read(key, 0, size_bytes))
        self.blobs.delete(key)
        if blob := damaged_copy(blob, random.choice(("corrupt", "torn", "missing")), random):
            self.blobs.put(key, [blob])


class WorldStoreClient:
    """A `BlobStore` whose calls block the calling thread in virtual time.

    `points` are further kill points, by operation and key.
    """

    def __init__(
        self,
        process: Process,
        store: WorldStore,
        observer: StoreObserver,
        points: Mapping[tuple[str, str], str] | None = None,
    ) -> None:
        self.url = store.blobs.url
        self.progress = CallProgress(process.loop.time)
        self._process = process
        self._store = store
        self._observer = observer
        self._points = points

    def put(self, key: str, parts: Sequence[Part]) -> None:
        blob = b"".join(JoinedParts(parts))
        self._transfer(key)
        self._observer.on_put(self._process, key, blob)
        self._request(PUT, partial(self._store.put, self._process.draws, key, blob))
        self._process.reach(f"{blob_kind(key)} stored")
        self._reach_point_of("stored", key)

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        read = partial(self._store.blobs.read, key, start, stop)
        self._process.check_alive()
        if start:  # a later range of a small blob takes no time, but may fail
            return self._store.answer(self._process.draws, read)
        self._observer.on_request(self._process, key)
        self._transfer(key)
        part, size_bytes = self._request(GET, lambda: (read(), self._store.blobs.size(key)))
        self._observer.on_read(self._process, key, size_bytes or 0)
        self._process.reach(f"{blob_kind(key)} read")
        self._reach_point_of("read", key)
        return part

    def size(self, key: str) -> int | None:
        return self._request(GET, partial(self._store.blobs.size, key))

    def keys(self, prefix: str) -> list[str]:
        return self._request(GET, partial(self._store.blobs.keys, prefix))

    def keys_after(self, prefix: str, after: str, limit: int) -> list[str]:
        return [key for key in self.keys(prefix) if key > prefix + after][:limit]

    def delete(self, key: str) -> None:
        def delete() -> None:
            self._observer.on_delete(key)
            self._store.blobs.delete(key)

        self._request(PUT, delete)
        self._process.reach("blobs deleted")
        self._reach_point_of("deleted", key)

    def close(self) -> None:
        """Nothing is held open."""

    def _reach_point_of(self, operation: str, key: str) -> None:
        if self._points and (point := self._points.get((operation, key))):
            self._process.reach(point)

    def _transfer(self, key: str) -> None:
        self._process.check_alive()
        if self._process.loop.held is not None:  # it was paused at its last point
            self._process.threads.sleep(0.0)
        with self.progress.track():
            seconds = self._process.machine.transfer_seconds
            self._process.compute(blob_kind(key), seconds, self._store.slowness)

    def _request[T](self, kind: RequestKind, operation: Callable[[], T]) -> T:
        threads, store = self._process.threads, self._store
        store.network.request(
            self._process,
            kind,
            partial(store.answer, self._process.draws, operation),
            threads.waker(),
        )
        result: T | Failure = threads.block()
        if isinstance(result, Failure):
            raise result
        return result


def blob_kind(key: str) -> str:
    """The part of a key after the name of the run, such as delta; or patch or residual."""
    kind = key.split("/", 2)[1]
    coded = {"global": "patch", "outer": "residual"}.get(kind)
    return coded if coded and f"-{coded}-" in key else kind


def damaged_copy(blob: bytes, damage: str, random: Random) -> bytes:
    """The blob with one bit flipped if "corrupt", its start if "torn", and nothing if "missing"."""
    offset = random.randrange(1, len(blob))
    if damage == "missing":
        return b""
    flipped = bytes([blob[offset] ^ 1 << random.randrange(8)])
    return blob[:offset] + (b"" if damage == "torn" else flipped + blob[offset + 1 :])


class WorldDisk:
    """Outlasts the processes of its machine.

    `mishaps` has all that has ever happened to it: "full", "lost" blobs, or "shared" by two
    processes, each of which deletes what the other has written.
    """

    def __init__(self, run: str, learner: str) -> None:
        self._prefix = f"{run}/"
        self.blobs = MemoryStore(f"disk-{learner}")
        self.is_full = False
        self.mishaps: set[str] = set()

    def wipe(self) -> None:
        self.mishaps.add("lost")
        for key in self.blobs.keys(self._prefix):
            self.blobs.delete(key)

    def damage(self, random: Random) -> None:
        """Truncates about half of the blobs, or flips one of their bits."""
        self.mishaps.add("lost")
        for key in self.blobs.keys(self._prefix):
            blob = self.read(key)
            if len(blob) > 1 and random.random() < 0.5:
                self.replace(key, damaged_copy(blob, random.choice(("corrupt", "torn")), random))

    def read(self, key: str) -> bytes:
        return bytes(self.blobs.read(key, 0, self.blobs.size(key) or 0))

    def replace(self, key: str, blob: bytes) -> None:
        self.blobs.delete(key)
        self.blobs.put(key, [blob])


class DiskObserver(Protocol):
    """What checks see of a disk."""

    def on_disk_put(self, process: Process, key: str) -> None:
        """The disk is about to take a blob."""

    def on_disk_read(self, process: Process, key: str) -> None:
        """The process begins to read a blob."""


class WorldDiskClient:
    """A `BlobStore` like `DiskStore`: a put is atomic, and replaces a blob that may be damaged."""

    def __init__(self, process: Process, disk: WorldDisk, observer: DiskObserver) -> None:
        self.url = disk.blobs.url
        self._process = process
        self._disk = disk
        self._observer = observer

    def put(self, key: str, parts: Sequence[Part]) -> None:
        self._check_space()
        blob = b"".join(JoinedParts(parts))
        self._process.compute("disk write", WRITE_SECONDS[blob_kind(key)])
        self._check_space()
        self._observer.on_disk_put(self._process, key)
        self._disk.replace(key, blob)
        self._process.reach(f"{blob_kind(key)} written")

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        self._process.check_alive()
        part = self._disk.blobs.read(key, start, stop)
        if not start:
            self._observer.on_disk_read(self._process, key)
        return part

    def size(self, key: str) -> int | None:
        return self._disk.blobs.size(key)

    def keys(self, prefix: str) -> list[str]:
        return self._disk.blobs.keys(prefix)

    def keys_after(self, prefix: str, after: str, limit: int) -> list[str]:
        return self._disk.blobs.keys_after(prefix, after, limit)

    def delete(self, key: str) -> None:
        self._process.check_alive()
        self._disk.blobs.delete(key)
        self._process.reach(f"{blob_kind(key)} erased")

    def close(self) -> None:
        """Nothing is held open."""

    def _check_space(self) -> None:
        self._process.check_alive()
        if self._disk.is_full:
            self._disk.mishaps.add("full")
            raise StoreUnreachable(f"store {self.url}: no space left on device")
