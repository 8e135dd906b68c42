"""Keeps recomputed blobs in memory, layered over the run's store."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from decodiloco.store.blobs import BlobStore, Part, check_range
from decodiloco.store.tensors import PreparedBlob, read_tensors


class OverlayStore:
    """Writes stay in memory. Reads fall through to `base`, which is never modified."""

    def __init__(self, base: BlobStore) -> None:
        self.url = base.url
        self.base = base
        self._blobs: dict[str, memoryview] = {}

    def put(self, key: str, parts: Sequence[Part]) -> None:
        self._blobs[key] = memoryview(b"".join(parts))

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        blob = self._blobs.get(key)
        if blob is None:
            return self.base.read(key, start, stop, bypass_cache)
        check_range(key, start, stop, len(blob))
        return blob[start:stop]

    def size(self, key: str) -> int | None:
        blob = self._blobs.get(key)
        return self.base.size(key) if blob is None else len(blob)

    def keys(self, prefix: str) -> list[str]:
        local = [key for key in self._blobs if key.startswith(prefix)]
        return sorted({*local, *self.base.keys(prefix)})

    def keys_after(self, prefix: str, after: str, limit: int) -> list[str]:
        return [key for key in self.keys(prefix) if key > prefix + after][:limit]

    def delete(self, key: str) -> None:
        raise AssertionError(f"retraining must not delete blobs: {key}")

    def forget(self, key: str) -> None:
        """Drops a blob from memory, if it is there."""
        self._blobs.pop(key, None)

    @property
    def bytes(self) -> int:
        """The total size of the blobs in memory."""
        return sum(len(blob) for blob in self._blobs.values())

    def close(self) -> None:
        """Drops all blobs from memory and leaves `base` open."""
        self._blobs.clear()


class EncodedBlob:
    """A reader that serves one encoded blob under any key."""

    def __init__(self, encoded: PreparedBlob) -> None:
        self._blob = memoryview(b"".join(encoded.parts))

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        return self._blob[start:stop]


def tensors_of(encoded: PreparedBlob) -> dict[str, npt.NDArray[np.float32]]:
    """Decodes a blob into float32 tensors."""
    return read_tensors(EncodedBlob(encoded), "recomputed", encoded.manifest)
