"""A store in a folder that is a cache: it may be wiped or damaged while it is in use.

Unlike `LocalStore` it maps no file, since a mapped file that shrinks kills the process. A put
recreates missing folders and replaces the old file, which may be damaged.
"""

from __future__ import annotations

import errno
import os
import secrets
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from decodiloco.store.backends.local import TEMPORARY_PREFIX, LocalStore
from decodiloco.store.blobs import JoinedParts, Part, sizes_of
from streams.atomic_file import sync_folder

UNSYNCED_BYTES_MAX = 16 * 1024 * 1024
"""One sync of gigabytes shows no progress for minutes, and would look like a disk that hangs."""


class DiskStore(LocalStore):
    """Only blobs below `durable_prefix` are synced, and so survive a power failure."""

    maps_files = False

    def __init__(self, folder: Path, durable_prefix: str) -> None:
        super().__init__(folder)
        self._durable_prefix = durable_prefix

    def put(self, key: str, parts: Sequence[Part], spent: str = "") -> None:
        """Overwrites the file of the blob `spent`, so that no pages are allocated or freed."""
        path, body = self._path(key), JoinedParts(parts)
        temporary = path.with_name(f"{TEMPORARY_PREFIX}{secrets.token_hex(8)}")
        is_durable = key.startswith(self._durable_prefix)
        with self._translate_errors(f"cannot write blob {key}"):
            path.parent.mkdir(parents=True, exist_ok=True)
            try:
                with suppress(OSError):
                    if spent and self._path(spent).stat().st_size == body.nbytes:
                        self._path(spent).rename(temporary)
                usage, is_new = shutil.disk_usage(path.parent), not temporary.exists()
                if is_new and usage.total and usage.free < body.nbytes:  # before a part is made
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                with temporary.open("xb" if is_new else "r+b") as file:
                    if is_durable:
                        _write_synced(file, body)
                    else:
                        _write_header_last(file, parts)
                temporary.replace(path)
            finally:
                temporary.unlink(missing_ok=True)
            if is_durable:
                sync_folder(path.parent)

    def remove(self) -> None:
        """Deletes the folder, and its parent if that is empty then."""
        shutil.rmtree(self.folder, ignore_errors=True)
        with suppress(OSError):
            self.folder.parent.rmdir()


def _write_header_last(file: BinaryIO, parts: Sequence[Part]) -> None:
    """A lazy header has the digests of the other parts, which are written as they are made."""
    file.seek(sum(sizes_of(parts[:1])))
    file.writelines(parts[1:])
    file.seek(0)
    file.writelines(parts[:1])


def _write_synced(file: BinaryIO, body: JoinedParts) -> None:
    written_bytes = synced_bytes = 0
    for part in body:
        written_bytes += file.write(part)
        if written_bytes >= min(synced_bytes + UNSYNCED_BYTES_MAX, body.nbytes):
            file.flush()
            os.fsync(file.fileno())
            synced_bytes = written_bytes
