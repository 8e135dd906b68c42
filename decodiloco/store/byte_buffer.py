"""Buffers that are written piece by piece: in memory, or in a file.

Small blocks of memory are pooled, so consecutive merges reuse them. A file in TMPDIR never has a
name, so the kernel frees it when the process closes it or dies.
"""

from __future__ import annotations

import math
import mmap
import os
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

import numpy as np
import numpy.typing as npt

from decodiloco.errors import StoreUnreachable
from decodiloco.process.logs import get_logger
from decodiloco.process.resources import free_memory_bytes

MEMORY_BYTES_MAX = 128 * 1024 * 1024
"""A larger buffer is in memory only if all such buffers fit into a fraction of what is free."""

FREE_MEMORY_FRACTION = 0.5

POOL_BYTES_MAX = 2 * MEMORY_BYTES_MAX
"""Memory kept for reuse between merges: enough for one merge."""

MAPPED_BYTES_MIN = 1024 * 1024

Bytes = npt.NDArray[np.uint8]


class MemoryPool:
    """Reuses unreferenced memory, which avoids the kernel zero-filling fresh pages."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._free: list[Bytes] = []  # atomic operations only: a finalizer may run at any moment

    @property
    def free_bytes(self) -> int:
        return sum(block.nbytes for block in self._free)

    def allocate(self, nbytes: int) -> Bytes:
        """An array that returns to the pool when the last view of it is garbage-collected."""
        block = self._reuse(nbytes)
        if block is None:
            block = np.empty(nbytes, np.uint8)
        return lend(block, self._release)[:nbytes]

    def _reuse(self, nbytes: int) -> Bytes | None:
        """The most recently released block, if its size fits."""
        with suppress(IndexError):
            block = self._free.pop()
            if nbytes <= block.nbytes <= 2 * nbytes:
                return block
        return None

    def _release(self, block: Bytes) -> None:
        if self.free_bytes + block.nbytes <= self._bytes_max:
            self._free.append(block)


class TensorPool(MemoryPool):
    """For the sizes of a model's tensors, which recur. It keeps the newest blocks, all mapped."""

    WASTE_MAX = 0.0  # the fraction by which a reused block may be too large

    def _reuse(self, nbytes: int) -> Bytes:
        """The oldest free block that is large enough and wastes little, or else a new one."""
        for _ in range(len(self._free)):
            with suppress(IndexError):  # another thread has taken it
                block = self._free.pop(0)
                if nbytes <= block.nbytes <= (1 + self.WASTE_MAX) * nbytes:
                    return block
                self._free.append(block)
        return allocate_bytes(nbytes)

    def _release(self, block: Bytes) -> None:
        self._free.append(block)
        with suppress(IndexError):
            while self.free_bytes > self._bytes_max:
                self._free.pop(0)


class VersionPool(TensorPool):
    """Passes the blocks of a replaced version on to the next merge, however large they are.

    Fragments have similar sizes. A block may be held for long, so it must fit closely.
    """

    BLOCKS_MAX = 4  # weights, momentum, residual and patch
    WASTE_MAX = 0.125

    def __init__(self) -> None:
        super().__init__(0)

    def _release(self, block: Bytes) -> None:
        self._free.append(block)
        del self._free[: -self.BLOCKS_MAX]


def lend(block: Bytes, release: Callable[[Bytes], None]) -> Bytes:
    """A view of a block. When it and all views of it are gone, `release` gets the block."""
    allocation = _Allocation(block)
    weakref.finalize(allocation, release, block)
    return np.asarray(allocation)


class _Allocation:
    """The base object of all views of a pooled block; its finalizer releases the block."""

    def __init__(self, block: Bytes) -> None:
        self.__array_interface__ = block.__array_interface__


class MemoryBuffer:
    """A fixed-size buffer. Several threads may use disjoint ranges at the same time."""

    is_in_memory = True

    def __init__(self, nbytes: int, pool: MemoryPool | None = None) -> None:
        self.nbytes = nbytes
        self._bytes = (pool or _pool).allocate(nbytes)

    def reserve(self, start: int, stop: int) -> Bytes:
        """An array to write this range into. Call `commit` afterwards."""
        return self._bytes[start:stop]

    def commit(self, start: int, piece: Bytes) -> None:
        """Saves an array at offset `start`: any, or the one from `reserve` or `read` for it."""
        if not np.may_share_memory(piece, self._bytes):
            self._bytes[start : start + piece.nbytes] = piece

    read = reserve  # the committed bytes, which may be modified and committed again

    def view(self, start: int, stop: int) -> memoryview:
        """A read-only view of a range that will not be committed again."""
        return self._bytes[start:stop].data.toreadonly()


class FileBuffer:
    """The same in an unnamed file, which is closed when the buffer is garbage-collected."""

    is_in_memory = False

    def __init__(self, nbytes: int, folder: Path | None = None) -> None:
        self.nbytes = nbytes
        self._folder = folder if folder and _make_writable(folder) else None  # None is TMPDIR
        with self._translate_errors():
            self._descriptor = self._open()
        weakref.finalize(self, os.close, self._descriptor)

    def _open(self) -> int:
        with tempfile.TemporaryFile(buffering=0, dir=self._folder) as file:
            return os.dup(file.fileno())

    def reserve(self, start: int, stop: int) -> Bytes:
        return np.empty(stop - start, np.uint8)

    def commit(self, start: int, piece: Bytes) -> None:
        remaining = piece.data
        with self._translate_errors():
            while remaining.nbytes:
                written = os.pwrite(self._descriptor, remaining, start)
                remaining = remaining[written:]
                start += written

    def read(self, start: int, stop: int) -> Bytes:
        return np.array(self.view(start, stop))

    def view(self, start: int, stop: int) -> memoryview:
        with self._translate_errors():
            return map_range(self._descriptor, start, stop) if start < stop else memoryview(b"")

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Turns an OSError into StoreUnreachable, with the setting that names another folder."""
        try:
            yield
        except OSError as error:
            folder = self._folder or _temporary_folder()
            setting = "here.disk" if self._folder else "TMPDIR"
            raise StoreUnreachable(
                f"cannot buffer {self.nbytes / 1e6:.0f} MB in {folder}: {error.strerror or error}; "
                f"free some space there, or set {setting} to another folder"
            ) from error


ByteBuffer = MemoryBuffer | FileBuffer


def map_range(descriptor: int, start: int, stop: int) -> memoryview:
    """Memory-map a range. It is unmapped when the last view is garbage-collected."""
    padding = start % mmap.ALLOCATIONGRANULARITY
    mapping = mmap.mmap(
        descriptor, padding + stop - start, access=mmap.ACCESS_READ, offset=start - padding
    )
    return memoryview(mapping)[padding:]


def allocate_bytes(nbytes: int) -> Bytes:
    """An array whose memory goes back to the operating system when it is freed.

    malloc keeps freed blocks of up to 32 MiB for the thread that allocated them, so each thread of
    a pool would keep the most that it ever held.
    """
    if nbytes >= MAPPED_BYTES_MIN:
        with suppress(OSError):  # too many mappings, or no memory, which numpy reports
            mapping = mmap.mmap(-1, nbytes, flags=mmap.MAP_PRIVATE)
            with suppress(OSError):  # fewer page faults, where Linux offers it
                mapping.madvise(getattr(mmap, "MADV_HUGEPAGE", mmap.MADV_NORMAL))
            return np.frombuffer(mapping, np.uint8)
    return np.empty(nbytes, np.uint8)


def allocate_floats(shape: tuple[int, ...]) -> npt.NDArray[np.float32]:
    """Like `allocate_bytes`, as float32."""
    return allocate_bytes(4 * math.prod(shape)).view(np.float32).reshape(shape)


def allocate_buffer(nbytes: int) -> ByteBuffer:
    """In memory if there is room; otherwise in TMPDIR, with a warning."""
    if buffer := allocate_in_memory(nbytes):
        return buffer
    _warn_of_files(_temporary_folder())
    return FileBuffer(nbytes)


def allocate_in_memory(nbytes: int) -> MemoryBuffer | None:
    """A buffer in memory, or None if too little memory is free."""
    if nbytes <= MEMORY_BYTES_MAX:
        return MemoryBuffer(nbytes)
    with _lock:
        # The system counts pages as free until they are written to, so add our live buffers.
        promised_bytes = sum(large.nbytes for large in _large_buffers)
        if promised_bytes + nbytes > FREE_MEMORY_FRACTION * free_memory_bytes():
            return None
        buffer = MemoryBuffer(nbytes)
        _large_buffers.add(buffer)
    return buffer


_pool = MemoryPool(POOL_BYTES_MAX)
_lock = threading.Lock()
_large_buffers: weakref.WeakSet[MemoryBuffer] = weakref.WeakSet()


@cache
def _warn_of_files(folder: str) -> None:
    get_logger("store").warning(
        "too little memory is free, so new versions pass through temporary files; give this "
        "process more, or make sure that TMPDIR is on a local disk: a tmpfs takes memory too",
        folder=folder,
    )


def _make_writable(folder: Path) -> bool:
    """Creates the folder. False if it is not writable, as in a container with a read-only root."""
    with suppress(OSError):
        folder.mkdir(parents=True, exist_ok=True)
    return os.access(folder, os.W_OK)


def _temporary_folder() -> str:
    try:
        return tempfile.gettempdir()
    except OSError:
        return "any temporary folder"
