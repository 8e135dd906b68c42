"""Holds copies of a checkpoint's arrays between their capture and their upload.

They are in memory, or in a temporary file if they are large. Each array is loaded in parts, on
demand, so the blob is written without being in memory whole.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import numpy as np
import numpy.typing as npt

from decodiloco.errors import StoreUnreachable, warn
from decodiloco.process.launch import Launch
from decodiloco.process.resources import free_memory_bytes
from decodiloco.store.blobs import LazyPart, LazyParts
from decodiloco.store.byte_buffer import MAPPED_BYTES_MIN, Bytes, FileBuffer
from decodiloco.store.formats.header import CHUNK_BYTES, ITEM_BYTES
from decodiloco.store.formats.tensors import (
    RAW,
    PreparedBlob,
    build_header,
    chunk_digests,
    raw_dtype,
)

MEMORY_BYTES_MAX = 16 * 1024 * 1024
"""Larger checkpoints go to an unnamed file in TMPDIR, so that the state is not in memory twice."""
# That writes each checkpoint twice, so it stays in memory if it takes at most this fraction of what
# is free for each learner.
SPOOL_MEMORY_FRACTION = 1 / 16


@dataclass(frozen=True, slots=True)
class _Spooled:
    dtype: str
    shape: tuple[int, ...]
    parts: list[LazyPart]


class Spool:
    """Copies of arrays of about `size_bytes`. What the disk has no room for stays in memory."""

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self._uses_file = True  # until a write to it fails
        self._file: FileBuffer | None = None
        self._file_bytes = 0
        self._arrays: dict[str, _Spooled] = {}

    @cached_property
    def _spare_bytes(self) -> float:
        """The most that a spool may keep in memory: a fraction of what is free for each learner."""
        learners = int(Launch.read().learners or 1)
        return SPOOL_MEMORY_FRACTION * free_memory_bytes(learners) / learners

    def add(self, name: str, array: npt.NDArray[Any]) -> None:
        """Copies an array, which the caller may change afterwards."""
        if name in self._arrays:  # by an earlier attempt to store them
            return
        is_large = self.size_bytes > MEMORY_BYTES_MAX and self.size_bytes > self._spare_bytes
        if self._uses_file and is_large:
            try:
                parts = self._write(_bytes_of(array))
                self._arrays[name] = _Spooled(raw_dtype(name, array), array.shape, parts)
                return
            except StoreUnreachable as error:
                warn(f"checkpoint kept in memory: {error}")
                self._move_to_memory()
        self._arrays[name] = _in_memory(name, array.copy())

    def encode(self, extra: Mapping[str, npt.NDArray[Any]]) -> PreparedBlob:
        """The blob that `encode_raw` makes of these arrays and `extra`, with lazy parts."""
        arrays = self._arrays | {name: _in_memory(name, array) for name, array in extra.items()}
        # Wider dtypes come first, so that every array is aligned without padding.
        names = sorted(arrays, key=lambda name: (-ITEM_BYTES[arrays[name].dtype], name))
        parts = [part for name in names for part in arrays[name].parts]
        header, manifest = build_header(
            [(name, arrays[name].dtype, arrays[name].shape) for name in names],
            chunk_digests(memoryview(load()) for _, load in parts),
            RAW,
        )
        return PreparedBlob(LazyParts([_held(header), *parts]), manifest)

    def _write(self, payload: Bytes) -> list[LazyPart]:
        """Appends bytes to the file, and returns parts that read them back."""
        self._file = self._file or FileBuffer(self.size_bytes)
        file = self._file
        start = self._file_bytes
        stop = self._file_bytes + payload.nbytes
        file.commit(start, payload)
        self._file_bytes = stop
        spans = [(at, min(at + CHUNK_BYTES, stop)) for at in range(start, stop, CHUNK_BYTES)]
        return [(end - at, partial(_load, file, at, end)) for at, end in spans]

    def _move_to_memory(self) -> None:
        """Moves all arrays to memory and frees the file, whose disk the store may need."""
        self._uses_file = False
        self._file = None
        for spooled in self._arrays.values():
            spooled.parts[:] = [_held(bytes(load())) for _, load in spooled.parts]


def _in_memory(name: str, array: npt.NDArray[Any]) -> _Spooled:
    """An array as parts that refer to its memory."""
    payload = _bytes_of(array).data
    parts = [_held(payload[at : at + CHUNK_BYTES]) for at in range(0, len(payload), CHUNK_BYTES)]
    return _Spooled(raw_dtype(name, array), array.shape, parts)


def _load(file: FileBuffer, start: int, stop: int) -> memoryview:
    """A range of the file: mapped if it is long, else copied."""
    if stop - start >= MAPPED_BYTES_MIN:
        return file.view(start, stop)
    return file.read(start, stop).data  # each mapping would keep a file descriptor open


def _held(payload: bytes | memoryview) -> LazyPart:
    """A lazy part whose bytes are already in memory."""
    return len(payload), lambda: payload


def _bytes_of(array: npt.NDArray[Any]) -> Bytes:
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8)
