"""Finds the files that a glob of training text names, on this machine or through fsspec."""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import islice
from pathlib import Path
from typing import Any

import fsspec
from fsspec.implementations.local import LocalFileSystem

from decodiloco.training.text.hf_source import summary_of
from streams.errors import AskedWrongly, Failure, Trouble

FILES_MAX = 1_000_000
PINNED = "pinned"  # the version of a file whose path names a commit
ON_HUB = re.compile(r"hf://datasets/([\w.-]+/[\w.-]+)(?:@(refs/\w+/\w+|[^/]+))?(/.*)?")
_VERSION_KEYS = ("blob_id", "ETag", "etag", "generation", "mtime", "LastModified")


class SourceAway(Trouble):
    """A server with training text fails in a way that may pass."""


@dataclass(frozen=True, slots=True)
class TextFile:
    """A matching file. `name` is its path below the glob's fixed folders, on any machine."""

    filesystem: fsspec.AbstractFileSystem
    path: str
    name: str
    stored_bytes: int
    is_table: bool = False  # the byte decoder and runs of earlier releases read CSV as plain text
    version: str = ""  # of a remote file; it changes with the content


def find_files(pattern: str, like_shell: bool = True) -> list[TextFile]:
    """The files that match a glob, sorted by path.

    With `like_shell`, local links are followed, a file with several names counts once, and
    wildcards skip hidden names; otherwise fsspec's rules apply. Raises AskedWrongly for no match,
    too many, or a broken link, and Trouble if the files cannot be listed.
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
        raise AskedWrongly(f"training.data {pattern!r}: {error}") from None
    except Exception as error:  # each fsspec backend has its own error classes
        raise source_error(f"training.data {pattern!r}", error) from None
    if not sizes and pattern.startswith("hf://"):
        raise AskedWrongly(
            f"training.data {pattern!r} matches no file; write hf://datasets/OWNER/NAME, check "
            "name and revision, and for a private or gated data set run `hf auth login`"
        )
    if not sizes:
        raise AskedWrongly(
            f"training.data {pattern!r} matches no file; "
            "name text files by a glob such as 'texts/**/*.txt', or use 'stdlib'"
        )
    if len(sizes) > FILES_MAX:
        raise AskedWrongly(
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
        return AskedWrongly(f"{where}: {summary_of(error)}; check its name and your rights{login}")
    if "OfflineMode" in type(error).__name__ + str(error):
        return AskedWrongly(f"{where} is on the hub; unset HF_HUB_OFFLINE, or name a folder")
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
            raise AskedWrongly(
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
    parts = pattern.split("/")
    for index, part in enumerate(parts):
        if _has_wildcard(part):
            return "/".join(parts[:index])
    return "/".join(parts[:-1])
