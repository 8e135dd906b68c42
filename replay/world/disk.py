"""A learner's simulated disk, and the port through which its processes reach it."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Protocol

from decodiloco.errors import StoreUnreachable
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.blobs import JoinedParts, Part
from replay.world.process import Process
from replay.world.store import blob_kind, damaged_copy

WRITE_SECONDS = {"global": 0.01, "checkpoint": 0.25}  # only checkpoints are synced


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
        """Writes a blob in virtual time. A fault may kill the process right afterwards."""
        self._check_space()
        blob = b"".join(JoinedParts(parts))
        self._process.compute("disk write", WRITE_SECONDS[blob_kind(key)])
        self._check_space()  # the disk may have filled up during the write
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
