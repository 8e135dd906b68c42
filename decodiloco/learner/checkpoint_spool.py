"""Holds the arrays of a checkpoint between its capture and its upload."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from decodiloco.errors import StoreUnreachable
from decodiloco.store.blobs import LazyPart, LazyParts
from decodiloco.store.byte_buffer import MAPPED_BYTES_MIN, Bytes, FileBuffer
from decodiloco.store.header import CHUNK_BYTES, ITEM_BYTES
from decodiloco.store.tensors import RAW, PreparedBlob, build_header, chunk_digests, raw_dtype

MEMORY_BYTES_MAX = 16 * 1024 * 1024
"""Larger checkpoints go to an unnamed file in TMPDIR."""


@dataclass(frozen=True, slots=True)
class _Spooled:
    dtype: str
    shape: tuple[int, ...]
    parts: list[LazyPart]


class Spool:
    """Copies of arrays of `size_bytes` in all. What the disk has no room for stays in memory."""

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._uses_file = size_bytes > MEMORY_BYTES_MAX
        self._file: FileBuffer | None = None
        self._file_bytes = 0
        self._arrays: dict[str, _Spooled] = {}

    def add(self, name: str, array: npt.NDArray[Any]) -> None:
        """Copies an array, which the caller may change afterwards."""
        if self._uses_file:
            try:
                parts = self._write(_bytes_of(array))
                self._arrays[name] = _Spooled(raw_dtype(name, array), array.shape, parts)
                return
            except StoreUnreachable as error:
                warnings.warn(f"checkpoint kept in memory: {error}", RuntimeWarning, stacklevel=1)
                self._move_to_memory()
        self._arrays[name] = _in_memory(name, array.copy())

    def encode(self, extra: Mapping[str, npt.NDArray[Any]]) -> PreparedBlob:
        """The blob that `encode_raw` makes of these arrays and `extra`, with lazy parts."""
        arrays = self._arrays | {name: _in_memory(name, array) for name, array in extra.items()}
        names = sorted(arrays, key=lambda name: (-ITEM_BYTES[arrays[name].dtype], name))
        parts = [part for name in names for part in arrays[name].parts]
        header, manifest = build_header(
            [(name, arrays[name].dtype, arrays[name].shape) for name in names],
            chunk_digests(memoryview(load()) for _, load in parts),
            RAW,
        )
        return PreparedBlob(LazyParts([_held(header), *parts]), manifest)

    def _write(self, payload: Bytes) -> list[LazyPart]:
        file = self._file = self._file or FileBuffer(self._size_bytes)
        start, stop = self._file_bytes, self._file_bytes + payload.nbytes
        file.commit(start, payload)
        self._file_bytes = stop
        spans = [(at, min(at + CHUNK_BYTES, stop)) for at in range(start, stop, CHUNK_BYTES)]
        return [(end - at, partial(_load, file, at, end)) for at, end in spans]

    def _move_to_memory(self) -> None:
        """Frees the file, since the store may need room on the same disk."""
        self._uses_file, self._file = False, None
        for spooled in self._arrays.values():
            spooled.parts[:] = [_held(bytes(load())) for _, load in spooled.parts]


def _in_memory(name: str, array: npt.NDArray[Any]) -> _Spooled:
    parts = [_held(_bytes_of(array).data)] if array.size else []
    return _Spooled(raw_dtype(name, array), array.shape, parts)


def _load(file: FileBuffer, start: int, stop: int) -> memoryview:
    """Copies short ranges: each mapping keeps a file descriptor open."""
    return (
        file.view(start, stop) if stop - start >= MAPPED_BYTES_MIN else file.read(start, stop).data
    )


def _held(payload: bytes | memoryview) -> LazyPart:
    return len(payload), lambda: payload


def _bytes_of(array: npt.NDArray[Any]) -> Bytes:
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8)
