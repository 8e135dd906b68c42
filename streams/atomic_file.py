"""Replaces a file in one step, so that a reader finds the old content or the new, never a part.

The content goes to a temporary file in the same folder, which is then renamed. By default the file
is synced before the rename and the folder after it: otherwise a power cut can leave the new name
with an empty file. Everything here blocks, and raises OSError.
"""

from __future__ import annotations

import errno
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


def write_atomically(
    path: Path, content: str | bytes, *, mode: int = 0o666, is_durable: bool = True
) -> None:
    """Replaces or creates a file. Text is written as UTF-8.

    The file has `mode`, less the umask, from its first byte on. `is_durable=False` skips the syncs,
    for a cache that detects damage, or a file that means nothing after a restart.
    """
    with replacing(path, is_durable=is_durable) as temporary:
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with os.fdopen(descriptor, "wb") as file:
            file.write(content.encode() if isinstance(content, str) else content)


@contextmanager
def replacing(path: Path, *, is_durable: bool = True) -> Iterator[Path]:
    """Yields a temporary path, whose file replaces `path` if the block succeeds."""
    temporary = path.with_name(f".{path.name}-{secrets.token_hex(4)}")
    try:
        yield temporary
        if is_durable:
            sync_file(temporary)
        temporary.replace(path)
    finally:
        with suppress(OSError):
            temporary.unlink()
    if is_durable and os.access(path.parent, os.R_OK):  # a write-only folder cannot be opened
        sync_folder(path.parent)


def sync_file(path: Path) -> None:
    """Makes the content of a file durable."""
    with path.open("rb") as file:
        os.fsync(file.fileno())


def sync_folder(folder: Path) -> None:
    """Makes the names in a folder durable."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some network file systems sync names by themselves
            raise
    finally:
        os.close(descriptor)
