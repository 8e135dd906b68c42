"""A blob store in a folder. Each blob is written to a temporary file, synced, then hard-linked.

Linking is atomic and never replaces a file, so a partial blob is never visible, even after a crash.
A killed writer leaves only a temporary file, whose name is not a valid key.
"""

from __future__ import annotations

import ctypes
import errno
import heapq
import os
import re
import secrets
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from itertools import islice
from pathlib import Path
from stat import S_ISREG
from typing import BinaryIO

import psutil

from decodiloco.errors import BlobMissing, StoreDenied, StoreUnreachable
from decodiloco.store.blobs import (
    BackgroundParts,
    CallProgress,
    JoinedParts,
    LazyParts,
    Part,
    check_range,
    check_same_size,
    checked_key,
    checked_prefix,
    is_key,
    sizes_of,
)
from decodiloco.store.byte_buffer import Bytes, FileBuffer, map_range
from streams.atomic_file import sync_folder

# For a merge to write its file in the store; then: the fragment's next merge deletes the file.
STAGED_IDLE_SECONDS_MAX = 60.0
MAPPED_BYTES_MIN = 4 * 1024 * 1024
"""Shorter ranges are copied: each mapping keeps a file descriptor open while it is in use."""

LOCAL_FILE_SYSTEMS = re.compile(r"ext\d|xfs|btrfs|zfs|f2fs|bcachefs|tmpfs|overlay|apfs|hfs")

WRITE_BYTES_MAX = 64 * 1024 * 1024
WRITE_BACK_BYTES = 8 * 1024 * 1024
TEMPORARY_PREFIX = ".tmp-"

FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
_DENIED = (errno.EACCES, errno.EPERM, errno.EROFS)
_NO_LINKS = (errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EMLINK, errno.ENOSYS)
_SYNC_FILE_RANGE_WRITE = 2
_sync_file_range = getattr(ctypes.CDLL(None), "sync_file_range", None)  # only Linux has it

UNSYNCED_BYTES_MAX = 16 * 1024 * 1024
"""One sync of gigabytes shows no progress for minutes, and would look like a disk that hangs."""


class LocalStore:
    """A store in a folder of this machine, or of a file system that several machines share."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.url = folder.as_uri()
        self.progress = CallProgress()
        self._durable_folders: set[Path] = set()

    @cached_property
    def maps_files(self) -> bool:
        """Whether reads may map files into memory, which is only safe on a local file system.

        On NFS or FUSE, a mapped file that another host deletes kills its reader with SIGBUS.
        """
        try:
            mounts = psutil.disk_partitions(all=True)
        except OSError:
            return False
        file_systems = {Path(mount.mountpoint): mount.fstype for mount in mounts}
        folder = self.folder.resolve()
        for ancestor in (folder, *folder.parents):
            if ancestor in file_systems:
                return LOCAL_FILE_SYSTEMS.fullmatch(file_systems[ancestor]) is not None
        return False

    def put(self, key: str, parts: Sequence[Part]) -> None:
        """Stores the blob unless it exists, by writing a temporary file and linking it.

        A blob that was already built in a temporary file of this store needs only the link.
        """
        path = self._path(key)
        body = JoinedParts(parts)
        # A background upload pauses on purpose, which must not count as the store's silence.
        progress = CallProgress() if isinstance(parts, BackgroundParts) else self.progress
        with self._translate_errors(f"cannot write blob {key}"), progress.track() as on_progress:
            self._make_durable_folder(path.parent)
            stored_bytes = _file_size(path)
            staged = parts.buffer if isinstance(parts, LazyParts) else None
            if stored_bytes is None:
                if isinstance(staged, StagedFile) and staged.store is self:
                    stored_bytes = staged.link(path)
                else:
                    stored_bytes = _write(path, body, on_progress)
            # Also when another process wrote it: its name may not have reached the disk yet.
            sync_folder(path.parent)
        check_same_size(key, stored_bytes, body.nbytes)

    def stage(self, key: str) -> Path:
        """A new, empty temporary file, for a caller that writes and syncs a blob itself."""
        folder = self._path(key).parent
        with self._translate_errors(f"cannot write blob {key}"):
            self._make_durable_folder(folder)
            temporary = folder / f"{TEMPORARY_PREFIX}{secrets.token_hex(8)}"
            temporary.touch(0o644)
        return temporary

    def commit(self, key: str, temporary: Path) -> None:
        """Stores a file from `stage` as a blob, without a copy. The caller deletes the file."""
        with self._translate_errors(f"cannot write blob {key}"):
            size_bytes = temporary.stat().st_size
            stored_bytes = _link(temporary, self._path(key), size_bytes)
            sync_folder(temporary.parent)
        check_same_size(key, stored_bytes, size_bytes)

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        """Reads a range; a large one is mapped into memory where that is safe."""
        path = f"{self.folder}/{checked_key(key)}"  # a Path takes longer than a small read
        what = f"cannot give blob {key}"  # do not reword: this error text is stored in events
        with self._translate_errors(what), self.progress.track():
            try:
                descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
            except FileNotFoundError, NotADirectoryError:
                raise BlobMissing(f"blob {key} is not in {self.url}") from None
            try:
                status = os.fstat(descriptor)
                if not S_ISREG(status.st_mode):
                    raise BlobMissing(f"blob {key} is not in {self.url}")
                check_range(key, start, stop, status.st_size)
                if stop - start >= MAPPED_BYTES_MIN and self.maps_files:
                    return map_range(descriptor, start, stop)
                return _read_range(descriptor, start, stop)
            finally:
                os.close(descriptor)

    def size(self, key: str) -> int | None:
        with self._translate_errors(f"cannot stat blob {key}"):
            return _file_size(self._path(key))

    def keys(self, prefix: str) -> list[str]:
        with self._translate_errors(f"cannot list {prefix}"):
            return sorted(self._walk(checked_prefix(prefix)))

    def keys_after(self, prefix: str, after: str, limit: int) -> list[str]:
        with self._translate_errors(f"cannot list {prefix}"):
            return list(islice(self._walk_in_order(checked_prefix(prefix), after), limit))

    def delete(self, key: str) -> None:
        missing_ok = suppress(FileNotFoundError, NotADirectoryError)
        with self._translate_errors(f"cannot delete blob {key}"), missing_ok:
            self._path(key).unlink()  # keep the folder: another writer may be using it

    def close(self) -> None:
        """There are no connections to close."""

    def abort_uploads(self, prefix: str, idle_seconds: float) -> int:
        """Deletes temporary files that have been idle for so long, or all with 0; counts them."""
        count = 0
        before = time.time() - idle_seconds
        with self._translate_errors(f"cannot delete temporary files in {prefix}"):
            for folder, _, names in os.walk(self.folder / checked_prefix(prefix)):
                for name in names:
                    if not name.startswith(TEMPORARY_PREFIX):
                        continue
                    path = Path(folder, name)
                    with suppress(FileNotFoundError):  # finished meanwhile
                        if not idle_seconds or path.stat().st_mtime <= before:
                            path.unlink()
                            count += 1
        return count

    def _path(self, key: str) -> Path:
        return self.folder / checked_key(key)

    def _walk(self, prefix: str) -> Iterator[str]:
        """The keys below `prefix`, without a stat for each."""
        try:
            entries = os.scandir(self.folder / prefix)
        except FileNotFoundError, NotADirectoryError:
            return
        with entries:
            for entry in entries:
                key = prefix + entry.name
                if entry.is_dir(follow_symlinks=False):
                    yield from self._walk(f"{key}/")
                elif is_key(key) and entry.is_file():
                    yield key

    def _walk_in_order(self, prefix: str, after: str) -> Iterator[str]:
        """Yields the keys below `prefix` that sort after `prefix + after`, in order.

        Callers often want only the first few. So a folder's names go into a heap, and a name is
        checked for being a file or a subfolder only when it is the smallest one left.
        """
        folder = self.folder / prefix
        try:
            names = os.listdir(folder)  # noqa: PTH208  # a Path for each takes many times as long
        except FileNotFoundError, NotADirectoryError:
            return
        # A name that `after` starts with may be the subfolder in which the listing begins.
        names = [name for name in names if name > after or after.startswith(name)]
        heapq.heapify(names)
        while names:
            name = heapq.heappop(names)
            if name.endswith("/"):  # a subfolder, which the last branch has put back
                if name > after:
                    yield from self._walk_in_order(prefix + name, "")
                elif after.startswith(name):
                    yield from self._walk_in_order(prefix + name, after.removeprefix(name))
            elif (folder / name).is_file():
                if name > after and is_key(prefix + name):
                    yield prefix + name
            elif not (folder / name).is_symlink():
                heapq.heappush(names, f"{name}/")  # a subfolder's keys sort with its slash

    def _make_durable_folder(self, folder: Path) -> None:
        """Create and sync a folder and its parents, once per store object."""
        if folder in self._durable_folders:
            return
        if folder.parent != folder:
            self._make_durable_folder(folder.parent)
        folder.mkdir(exist_ok=True)
        if os.access(folder.parent, os.R_OK):  # a folder must be readable to be synced
            sync_folder(folder.parent)
        self._durable_folders.add(folder)

    @contextmanager
    def _translate_errors(self, what: str) -> Iterator[None]:
        """Turns an OSError into StoreDenied or StoreUnreachable, whose text says `what` failed."""
        try:
            yield
        except OSError as error:
            reason = f"store {self.url} {what}: {error.strerror or error}"
            if error.errno in FULL_ERRNOS:
                raise StoreUnreachable(f"{reason}; free some space, then go on") from error
            if error.errno in _DENIED:
                raise StoreDenied(f"{reason}; give this user write access to it") from error
            raise StoreUnreachable(reason) from error


class StagedFile(FileBuffer):
    """A blob that is built in the folder of `key`, so that `put` need not copy it."""

    def __init__(self, store: LocalStore, key: str, nbytes: int) -> None:
        # A merge that was killed has left its temporary file in this folder.
        store.abort_uploads(key.rpartition("/")[0] + "/", STAGED_IDLE_SECONDS_MAX)
        self.store = store
        self._key = key
        self._path = store.stage(key)
        super().__init__(nbytes)

    def commit(self, start: int, piece: Bytes) -> None:
        super().commit(start, piece)
        # The disk works beside the merge, instead of getting gigabytes at the final sync.
        if _sync_file_range and start % WRITE_BACK_BYTES < piece.nbytes:
            span = ctypes.c_int64(0), ctypes.c_int64(1 + start)
            _sync_file_range(self._descriptor, *span, _SYNC_FILE_RANGE_WRITE)

    def view(self, start: int, stop: int) -> memoryview:
        if self.store.maps_files:
            return super().view(start, stop)
        with self._translate_errors():
            return memoryview(_read_range(self._descriptor, start, stop))

    def link(self, path: Path) -> int:
        """Syncs the file and links it. Returns the size at `path`, where another may have won."""
        os.fsync(self._descriptor)
        return _link(self._path, path, self.nbytes)

    def release(self) -> None:
        """Removes the temporary name. `abort_uploads` does that for a process that was killed."""
        with suppress(OSError):
            self._path.unlink()

    def _open(self) -> int:
        return os.open(self._path, os.O_RDWR | os.O_CLOEXEC)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        with self.store._translate_errors(f"cannot write blob {self._key}"):
            yield


def _file_size(path: Path) -> int | None:
    try:
        status = path.stat()
    except FileNotFoundError, NotADirectoryError:
        return None
    return status.st_size if S_ISREG(status.st_mode) else None


def _write(path: Path, body: JoinedParts, on_progress: Callable[[], None]) -> int:
    """Writes a blob to a temporary file, syncs it, and links it to `path` unless that exists.

    Returns the size of the file at `path`, which may be another writer's.
    """
    temporary = path.parent / f"{TEMPORARY_PREFIX}{secrets.token_hex(8)}"
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644)
    try:
        try:
            for view in body:
                written = 0
                while written < view.nbytes:
                    written += os.write(descriptor, view[written : written + WRITE_BYTES_MAX])
                    on_progress()
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        return _link(temporary, path, body.nbytes)
    finally:
        temporary.unlink(missing_ok=True)


def _link(temporary: Path, path: Path, size_bytes: int) -> int:
    """Gives the finished file its name, unless another writer was first."""
    try:
        os.link(temporary, path)
    except FileExistsError:
        return path.stat().st_size
    except OSError as error:
        if error.errno not in _NO_LINKS:
            raise
        # No hard links here. A rename also shows the whole blob or none; it may replace a blob
        # of the same key, which has the same bytes.
        temporary.rename(path)
    return size_bytes


def _read_range(descriptor: int, start: int, stop: int) -> bytes:
    """Reads exactly this range of an open file. Raises OSError if it ends before."""
    pieces = []
    while start < stop:
        piece = os.pread(descriptor, stop - start, start)
        if not piece:
            raise OSError(errno.EIO, "the file became shorter while it was read")
        pieces.append(piece)
        start += len(piece)
    return b"".join(pieces)


class DiskStore(LocalStore):
    """A store in a folder that is a cache: it may be wiped or damaged while it is in use.

    It maps no file, since a mapped file that shrinks kills the process. Only blobs below
    `durable_prefix` are synced, and so survive a power failure.
    """

    maps_files = False

    def __init__(self, folder: Path, durable_prefix: str) -> None:
        super().__init__(folder)
        self._durable_prefix = durable_prefix

    def put(self, key: str, parts: Sequence[Part], spent: str = "") -> None:
        """Stores a blob. It recreates missing folders and replaces the old, maybe damaged, file.

        `spent` is the key of a blob that is no longer needed. If it has the same size, its file is
        overwritten, so that no pages are allocated or freed.
        """
        path = self._path(key)
        body = JoinedParts(parts)
        temporary = path.with_name(f"{TEMPORARY_PREFIX}{secrets.token_hex(8)}")
        is_durable = key.startswith(self._durable_prefix)
        with self._translate_errors(f"cannot write blob {key}"):
            path.parent.mkdir(parents=True, exist_ok=True)
            try:
                with suppress(OSError):
                    if spent and self._path(spent).stat().st_size == body.nbytes:
                        self._path(spent).rename(temporary)
                usage = shutil.disk_usage(path.parent)
                is_new = not temporary.exists()  # it exists if the spent file is reused
                lacks_space = usage.total > 0 and usage.free < body.nbytes
                if is_new and lacks_space:  # fail before any time is spent on computing parts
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
    """Writes the first part last: a lazy header has the digests of the parts that follow it."""
    file.seek(sum(sizes_of(parts[:1])))
    file.writelines(parts[1:])
    file.seek(0)
    file.writelines(parts[:1])


def _write_synced(file: BinaryIO, body: JoinedParts) -> None:
    """Writes the body, and syncs after every `UNSYNCED_BYTES_MAX` and at the end."""
    written_bytes = synced_bytes = 0
    for part in body:
        written_bytes += file.write(part)
        if written_bytes >= min(synced_bytes + UNSYNCED_BYTES_MAX, body.nbytes):
            file.flush()
            os.fsync(file.fileno())
            synced_bytes = written_bytes
