"""Reads remote files through a bounded cache on disk, which the processes of a machine share.

The cache has a folder for each version of a file, with the ranges that were downloaded, named
`START-STOP`. The least recently used go first. A cache that cannot be written costs only traffic.
"""

from __future__ import annotations

import fcntl
import io
import os
import re
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

from blake3 import blake3

from decodiloco.config.times import DOWNLOAD_LOCK_SECONDS, SOURCE_RETRY_SECONDS
from decodiloco.connect.backends import cache_folder
from decodiloco.process.logs import get_logger
from decodiloco.training.text.files import SourceAway, TextFile, source_error
from streams.atomic_file import write_atomically
from streams.sanitize import sanitize

CACHE_BYTES_MAX = 2 * 2**30
CACHE_SHARE_MAX = 0.25  # of the space that would be free without the cache
REQUEST_BYTES_MIN = 2**16
AHEAD_BYTES_MAX = 4 * 2**20
_RANGE = re.compile(r"(\d+)-(\d+)")
_T = TypeVar("_T")


class RemoteFile(io.RawIOBase):
    """A request takes at least `block_size` bytes, and more the longer reading is sequential."""

    def __init__(self, file: TextFile, block_size: int = REQUEST_BYTES_MIN) -> None:
        self._file = file
        self._block_size = block_size
        self._cache = _cache_in(cache_folder(None) / "text")
        identity = f"{file.path} {file.stored_bytes} {file.version}"
        self._key = blake3(identity.encode(errors="backslashreplace")).hexdigest(16)
        self._position = self._sought = 0
        self._start, self._held = 0, b""

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        position = offset + (0, self._position, self._file.stored_bytes)[whence]
        if position != self._position:
            self._position = self._sought = position
        return position

    def readinto(self, buffer: Any) -> int:
        """Fills the buffer, unless the file ends."""
        first, view = self._position, memoryview(buffer).cast("B")
        stop = min(first + len(view), self._file.stored_bytes)
        while (at := self._position) < stop:
            if not 0 <= at - self._start < len(self._held):
                ahead = max(self._block_size, min((at - self._sought) // 2, AHEAD_BYTES_MAX))
                wanted = min(max(stop, at + ahead), self._file.stored_bytes)
                self._start, self._held = self._cache.read(self._key, at, wanted, self._download)
            part = memoryview(self._held)[at - self._start : stop - self._start]
            view[at - first : at - first + len(part)] = part
            self._position += len(part)
        return self._position - first

    def _download(self, start: int, stop: int) -> bytes:
        file, where = self._file, f"training text {sanitize(self._file.path)}"
        # Without these options, the hub's client lists the file's folder and reads 5 MB ahead.
        is_hub = file.filesystem.protocol == "hf"
        options = {"size": file.stored_bytes, "cache_type": "none"} if is_hub else {}
        try:
            payload: bytes = file.filesystem.cat_file(file.path, start=start, end=stop, **options)
        except Exception as error:  # each fsspec backend has its own error classes
            raise source_error(where, error) from None
        if len(payload) == file.stored_bytes:  # also from a server that ignores ranges
            return payload[start:stop]
        if len(payload) != stop - start:
            raise SourceAway(f"{where}: got {len(payload):,} bytes of {stop - start:,}; try again")
        return payload


class _Cache:
    """Its size is checked when this process has written a thirty-second of the limit."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._unchecked_bytes_max = 0.0
        self._has_warned = False

    def read(
        self, key: str, start: int, stop: int, download: Callable[[int, int], bytes]
    ) -> tuple[int, bytes]:
        """The start and the bytes of a range that contains `start`; a new one ends by `stop`."""
        folder = self._root / key
        if found := _cached_range(folder, start):
            return found
        with self._locked(folder):
            if found := _cached_range(folder, start):  # another process had the lock
                return found
            stop = min([stop, *(first for first, _ in _ranges(folder) if first > start)])
            payload = download(start, stop)
            try:
                self._store(folder / f"{start}-{stop}", payload)
            except OSError as error:
                if not self._has_warned:
                    get_logger("trainer").warning(
                        "downloaded text is not cached; set XDG_CACHE_HOME to a folder with space",
                        reason=str(error),
                    )
                self._has_warned = True
        return start, payload

    @contextmanager
    def _locked(self, folder: Path) -> Iterator[None]:
        """The lock only saves a second download, so it is not waited for without end."""
        end_seconds = time.monotonic() + DOWNLOAD_LOCK_SECONDS
        with ExitStack() as stack:
            with suppress(OSError):
                self._root.mkdir(0o700, parents=True, exist_ok=True)
                folder.mkdir(exist_ok=True)
                stack.callback(os.close, descriptor := os.open(folder, os.O_RDONLY))
                while time.monotonic() < end_seconds:
                    with suppress(BlockingIOError):
                        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                        break
                    time.sleep(DOWNLOAD_LOCK_SECONDS / 1000)
            yield

    def _store(self, path: Path, payload: bytes) -> None:
        self._unchecked_bytes_max -= len(payload)
        if self._unchecked_bytes_max < 0:
            self._trim(len(payload))
        path.parent.mkdir(exist_ok=True)
        write_atomically(path, blake3(payload).digest() + payload, is_durable=False)

    def _trim(self, new_bytes: int) -> None:
        files = []
        for path in self._root.glob("*/*"):
            with suppress(FileNotFoundError):  # other processes trim, too
                files.append(((status := path.stat()).st_mtime_ns, status.st_size, path))
        used = sum(size for _, size, _ in files)
        limit = min(CACHE_BYTES_MAX, CACHE_SHARE_MAX * (used + shutil.disk_usage(self._root).free))
        self._unchecked_bytes_max = limit / 32
        for _, size, path in sorted(files):
            if used + new_bytes + self._unchecked_bytes_max <= limit:
                break
            used -= size
            with suppress(OSError):
                path.unlink()
                path.parent.rmdir()  # if it is empty


_cache_in = cache(_Cache)


def _ranges(folder: Path) -> list[tuple[int, int]]:
    try:
        names = [_RANGE.fullmatch(name) for name in os.listdir(folder)]  # noqa: PTH208  # faster
    except OSError:
        return []
    return [(int(name[1]), int(name[2])) for name in names if name]


def _cached_range(folder: Path, offset: int) -> tuple[int, bytes] | None:
    """A range begins with its digest, since it is not synced and a power failure may damage it."""
    for start, stop in _ranges(folder):
        if start <= offset < stop:
            with suppress(OSError):
                stored = (path := folder / f"{start}-{stop}").read_bytes()
                digest, payload = stored[: blake3.digest_size], stored[blake3.digest_size :]
                if blake3(payload).digest() == digest and len(payload) == stop - start:
                    with suppress(OSError):
                        os.utime(path)
                    return start, payload
                path.unlink()
    return None


def wait_out(read: Callable[[], _T], seconds_max: float) -> _T:
    """Repeats `read` while it raises SourceAway, for `seconds_max` from its first failure."""
    log, began_seconds = get_logger("trainer"), None
    while True:
        try:
            result = read()
        except SourceAway as error:
            began_seconds = began_seconds or time.monotonic()
            if time.monotonic() - began_seconds >= seconds_max:
                raise SourceAway(f"{error} (tried for {seconds_max:.0f} s)") from None
            log.warning(
                f"the training text cannot be downloaded; trying for up to {seconds_max:.0f} s",
                reason=str(error),
            )
            time.sleep(SOURCE_RETRY_SECONDS)
        else:
            if began_seconds:
                log.info("the training text can be downloaded again")
            return result
