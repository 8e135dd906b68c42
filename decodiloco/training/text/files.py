"""Finds the files that a glob of training text names, on this machine or through fsspec.

`RemoteFile` reads remote files through a bounded cache on disk, which the processes of a machine
share. The cache has a folder for each version of a file, with the ranges that were downloaded,
named `START-STOP`. The least recently used go first. A cache that cannot be written costs only
traffic.
"""

from __future__ import annotations

import io
import os
import re
import shutil
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cache
from itertools import islice, takewhile
from pathlib import Path
from typing import Any

import fsspec
from blake3 import blake3
from fsspec.implementations.local import LocalFileSystem

from decodiloco.connect.backends import cache_folder
from decodiloco.process.logs import get_logger
from decodiloco.training.text.hf_source import summary_of
from streams.atomic_file import write_atomically
from streams.errors import Failure, TransientError, UsageError
from streams.file_lock import try_lock
from streams.sanitize import sanitize

SOURCE_RETRY_SECONDS = 5.0  # for a server with training text to recover; then: another attempt
# For another process to download a part of a file of text; then: this one downloads it too.
DOWNLOAD_LOCK_SECONDS = 30.0
FILES_MAX = 1_000_000
PINNED = "pinned"  # the version of a file whose path names a commit
ON_HUB = re.compile(r"hf://datasets/([\w.-]+/[\w.-]+)(?:@(refs/\w+/\w+|[^/]+))?(/.*)?")
_VERSION_KEYS = ("blob_id", "ETag", "etag", "generation", "mtime", "LastModified")

CACHE_BYTES_MAX = 2 * 2**30
CACHE_SHARE_MAX = 0.25  # of the space that would be free without the cache
REQUEST_BYTES_MIN = 2**16
AHEAD_BYTES_MAX = 4 * 2**20
_RANGE = re.compile(r"(\d+)-(\d+)")


class SourceAway(TransientError):
    """A server with training text fails in a way that may pass."""


@dataclass(frozen=True, slots=True)
class TextFile:
    """A matching file. `name` is its path below the glob's fixed folders, on any machine."""

    filesystem: fsspec.AbstractFileSystem
    path: str
    name: str
    stored_bytes: int
    is_table: bool = False  # the built-in GPT and runs of earlier releases read CSV as plain text
    version: str = ""  # of a remote file; it changes with the content


def find_files(pattern: str, like_shell: bool = True) -> list[TextFile]:
    """The files that match a glob, sorted by path.

    With `like_shell`, local links are followed, a file with several names counts once, and
    wildcards skip hidden names; otherwise fsspec's rules apply. Raises UsageError for no match,
    too many, or a broken link, and TransientError if the files cannot be listed.
    """
    try:
        filesystem, glob = fsspec.core.url_to_fs(pattern)
        entries: dict[str, Any] = {}
        if like_shell and isinstance(filesystem, LocalFileSystem):
            paths = islice(_expand(Path("/"), Path(glob).parts[1:], set()), FILES_MAX + 1)
            sizes = {str(path): path.stat().st_size for path in paths}
        else:
            found = (entries := filesystem.glob(glob, detail=True)).items()
            sizes = {path: entry["size"] or 0 for path, entry in found if entry["type"] == "file"}
    except Failure:
        raise
    except FileNotFoundError:
        sizes = {}
    except (ValueError, ImportError) as error:
        raise UsageError(f"training.data {pattern!r}: {error}") from None
    except Exception as error:  # each fsspec backend has its own error classes
        raise source_error(f"training.data {pattern!r}", error) from None
    if not sizes and pattern.startswith("hf://"):
        raise UsageError(
            f"training.data {pattern!r} matches no file; write hf://datasets/OWNER/NAME, check "
            "name and revision, and for a private or gated data set run `hf auth login`"
        )
    if not sizes:
        raise UsageError(
            f"training.data {pattern!r} matches no file; "
            "name text files by a glob such as 'texts/**/*.txt', or use 'stdlib'"
        )
    if len(sizes) > FILES_MAX:
        raise UsageError(
            f"training.data {pattern!r} matches more than {FILES_MAX:,} files; narrow the glob"
        )
    fixed, is_remote = fixed_part(glob), not isinstance(filesystem, LocalFileSystem)
    return [
        TextFile(
            filesystem,
            path,
            path.removeprefix(fixed).lstrip("/"),
            sizes[path],
            version=_version(path, entries[path]) if is_remote else "",
        )
        for path in sorted(sizes)
    ]


def with_named(
    found: Mapping[str, TextFile], folder: str, names: Iterable[str]
) -> dict[str, TextFile]:
    """Adds files of a local folder that a glob skips: hidden ones, and a file's second name.

    A card may name them. A snapshot of the hub links files of equal content to one blob.
    """
    root = Path(folder.removeprefix("file://")).expanduser()
    paths = {name: root / name for name in names if name not in found}
    return dict(found) | {
        name: TextFile(LocalFileSystem(), str(path), name, path.stat().st_size)
        for name, path in paths.items()
        if path.is_file()
    }


def split_choice(data: str) -> tuple[str, str]:
    """`training.data` without its `#SUBSET/SPLIT`, and that. Names of files may have a `#`."""
    root, _, choice = data.rpartition("#")
    if on_hub := ON_HUB.fullmatch(root):
        return (root, choice) if on_hub[3] in (None, "/") else (data, "")
    local = LocalFileSystem()
    is_choice = root and local.isfile(f"{root}/README.md") and not local.glob(data)
    return (root, choice) if is_choice else (data, "")


def source_error(where: str, error: Exception) -> Failure:
    """Tells a server's refusal, which needs the user, from an outage."""
    causes = (error, error.__cause__)
    statuses = {getattr(getattr(each, "response", None), "status_code", 0) for each in causes}
    if statuses & {401, 403, 404} or isinstance(error, FileNotFoundError | PermissionError):
        login = "; a private or gated data set needs `hf auth login`" * ("datasets/" in where)
        return UsageError(f"{where}: {summary_of(error)}; check its name and your rights{login}")
    if "OfflineMode" in type(error).__name__ + str(error):
        return UsageError(f"{where} is on the hub; unset HF_HUB_OFFLINE, or name a folder")
    return SourceAway(f"{where}: {summary_of(error)}; check the network and the server")


def _version(path: str, entry: Mapping[str, Any]) -> str:
    """A file of which the server tells none is never taken for one that was seen before.

    One without a size, as in the index page of a web server, cannot be read by ranges.
    """
    if entry["size"] is None:
        return ""
    if "blob_id" in entry and re.search("@[0-9a-f]{40}/", path):
        return PINNED
    return next((str(entry[key]) for key in _VERSION_KEYS if entry.get(key)), uuid.uuid4().hex)


def _expand(path: Path, parts: tuple[str, ...], seen: set[tuple[Path, int]]) -> Iterator[Path]:
    """The files below `path` that match the rest of a glob. `seen` ends cycles of links."""
    if not path.exists():
        if path.is_symlink():
            raise UsageError(
                f"training text {path}: a link to {path.readlink()}, which does not exist; "
                "repair or remove the link"
            )
        return
    visit = path.resolve(), len(parts)
    if visit in seen:
        return
    seen.add(visit)
    if not parts:
        if path.is_file():
            yield path
    elif parts[0] == "**" and path.is_dir():
        yield from _expand(path, parts[1:], seen)
        for child in _children(path, "*"):
            if child.is_dir():
                yield from _expand(child, parts, seen)
            elif len(parts) == 1:
                yield from _expand(child, (), seen)
    elif path.is_dir():
        for child in _children(path, parts[0]):
            yield from _expand(child, parts[1:], seen)


def _children(folder: Path, part: str) -> list[Path]:
    if not _has_wildcard(part) or ("*" not in part and (folder / part).exists()):
        return [folder / part]  # also a name with brackets, such as "book [2].txt"
    matching = (child for child in folder.iterdir() if fnmatchcase(child.name, part))
    return sorted(each for each in matching if part[0] == "." or each.name[0] != ".")


def _has_wildcard(part: str) -> bool:
    return any(wildcard in part for wildcard in "*?[")


def fixed_part(pattern: str) -> str:
    """The folders of a glob before its first wildcard: they differ from machine to machine."""
    return "/".join(takewhile(lambda part: not _has_wildcard(part), pattern.split("/")[:-1]))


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
                    if try_lock(descriptor):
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


def wait_out[T](read: Callable[[], T], seconds_max: float) -> T:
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
                about="text",
            )
            time.sleep(SOURCE_RETRY_SECONDS)
        else:
            if began_seconds:
                log.info("the training text can be downloaded again", about="text")
            return result
