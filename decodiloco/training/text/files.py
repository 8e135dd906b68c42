"""Finds the files that a glob of training text names, on this machine or through fsspec."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import islice
from pathlib import Path

import fsspec
from fsspec.implementations.local import LocalFileSystem

from streams.errors import AskedWrongly, Failure, Trouble

FILES_MAX = 1_000_000


@dataclass(frozen=True, slots=True)
class TextFile:
    """A matching file. `name` is its path below the glob's fixed folders, on any machine."""

    filesystem: fsspec.AbstractFileSystem
    path: str
    name: str
    stored_bytes: int
    is_table: bool = False  # the byte decoder and runs of earlier releases read CSV as plain text


def find_files(pattern: str, like_shell: bool = True) -> list[TextFile]:
    """The files that match a glob, sorted by path.

    With `like_shell`, local links are followed, a file with several names counts once, and
    wildcards skip hidden names; otherwise fsspec's rules apply. Raises AskedWrongly for no match,
    too many, or a broken link, and Trouble if the files cannot be listed.
    """
    try:
        filesystem, glob = fsspec.core.url_to_fs(pattern)
        if like_shell and isinstance(filesystem, LocalFileSystem):
            paths = islice(_expand(Path("/"), Path(glob).parts[1:], set()), FILES_MAX + 1)
            sizes = {str(path): path.stat().st_size for path in paths}
        else:
            found = filesystem.glob(glob, detail=True).items()
            sizes = {path: entry["size"] or 0 for path, entry in found if entry["type"] == "file"}
    except Failure:
        raise
    except FileNotFoundError:
        sizes = {}
    except (ValueError, ImportError) as error:
        raise AskedWrongly(f"training.data {pattern!r}: {error}") from None
    except Exception as error:  # each fsspec backend has its own error classes
        raise Trouble(f"training.data {pattern!r}: {type(error).__name__}: {error}") from None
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
    fixed = _fixed_part(glob)
    return [
        TextFile(filesystem, path, path.removeprefix(fixed).lstrip("/"), sizes[path])
        for path in sorted(sizes)
    ]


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


def _fixed_part(pattern: str) -> str:
    """The folders of a glob before its first wildcard: they differ from machine to machine."""
    parts = pattern.split("/")
    for index, part in enumerate(parts):
        if _has_wildcard(part):
            return "/".join(parts[:index])
    return "/".join(parts[:-1])
