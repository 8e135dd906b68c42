"""The simulated object store, and the port through which a process's threads reach it."""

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
        """Creates a healthy store. It adds the keys of blobs that faults damage to `damaged`."""
        self.blobs = blobs
        self.network = network
        self.error_share = 0.0  # the fraction of requests that fail
        self.slowness = 1.0
        self.is_full = False
        self.denies = False  # all requests, as with wrong credentials
        self.damages: list[str] = []  # of new deltas: "corrupt", "torn" or "missing"
        self._damaged = damaged

    def answer[T](self, draws: Draws, operation: Callable[[], T]) -> T:
        """The result of an operation, unless a fault makes the store answer with an error."""
        if self.denies:
            raise StoreDenied(f"store {self.blobs.url}: 403 Forbidden")
        if self.error_share and draws["store error"].random() < self.error_share:
            self.network.branches["the store answers with an error"] += 1
            raise StoreUnreachable(f"store {self.blobs.url}: 503 Service Unavailable")
        return operation()

    def put(self, draws: Draws, key: str, blob: bytes) -> None:
        """Stores a blob, unless a fault refuses it or damages it on the way.

        Uploading a damaged blob again does not repair it. The exception is the outer optimizer's
        state ("outer"), which a fault deletes in order to see the run store it again.
        """
        if self.is_full:
            raise StoreUnreachable(f"store {self.blobs.url}: no space left on device")
        if key in self._damaged and blob_kind(key) != "outer":
            return
        self._damaged.discard(key)
        random = draws["damage"]
        may_damage = self.damages and "/delta/" in key and self.blobs.size(key) is None
        if may_damage and draws["is damaged"].random() < FAULT_SHARE:
            self._damaged.add(key)
            blob = damaged_copy(blob, random.choice(self.damages), random)
        if blob:  # it is empty if the damage is "missing"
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
        blob = damaged_copy(blob, random.choice(("corrupt", "torn", "missing")), random)
        if blob:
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
        """Connects a process to the simulated store.

        `points` names further places at which a fault may kill the process, by operation and key.
        """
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
        """Reads a range of a blob. The range at offset 0 takes the time of the whole download.

        After that range, a fault may kill the process at the points that it reaches.
        """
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
        """Deletes a blob once the observer has checked that; a fault may then kill the process."""

        def delete() -> None:
            self._observer.on_delete(key)
            self._store.blobs.delete(key)

        self._request(PUT, delete)
        self._process.reach("blobs deleted")
        self._reach_point_of("deleted", key)

    def close(self) -> None:
        """Nothing is held open."""

    def _reach_point_of(self, operation: str, key: str) -> None:
        point = self._points.get((operation, key)) if self._points else None
        if point:
            self._process.reach(point)

    def _transfer(self, key: str) -> None:
        self._process.check_alive()
        if self._process.loop.held is not None:  # it was paused at its last point
            self._process.threads.sleep(0.0)
        with self.progress.track():
            seconds = self._process.machine.transfer_seconds
            self._process.compute(blob_kind(key), seconds, self._store.slowness)

    def _request[T](self, kind: RequestKind, operation: Callable[[], T]) -> T:
        """Runs an operation at the store, and blocks the calling thread until the answer."""
        threads = self._process.threads
        store = self._store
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
    """The kind of blob that a key of the form `run/kind/...` names, such as "delta".

    Patches and residuals have no folders of their own, and are told apart by their file names.
    """
    _, kind, *_ = key.split("/")
    if kind == "global" and "-patch-" in key:
        return "patch"
    if kind == "outer" and "-residual-" in key:
        return "residual"
    return kind


def damaged_copy(blob: bytes, damage: str, random: Random) -> bytes:
    """The blob with one bit flipped if "corrupt", its start if "torn", and nothing if "missing"."""
    offset = random.randrange(1, len(blob))
    if damage == "missing":
        return b""
    flipped = bytes([blob[offset] ^ (1 << random.randrange(8))])
    return blob[:offset] + (b"" if damage == "torn" else flipped + blob[offset + 1 :])
