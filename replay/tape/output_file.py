"""Writes the file that `-o` names: completely or not at all, and never over a run's own files."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from replay.errors import Unwritable
from replay.tape.file import MAGIC
from streams.atomic_file import replacing
from streams.errors import UsageError


@contextmanager
def output_file(path: Path, what: str) -> Iterator[Path]:
    """Yields a temporary path, whose file replaces `path` if the block succeeds.

    Creates the folder. Raises UsageError if `path` is a tape file or a config, and Unwritable.
    """
    try:
        if path.exists():
            _check_replaceable(path, what)
        path.parent.mkdir(parents=True, exist_ok=True)
        with replacing(path) as temporary:
            yield temporary
    except OSError as error:
        raise Unwritable(f"{what} {path}: {error}") from None


def _check_replaceable(path: Path, what: str) -> None:
    if not path.is_file():  # a rename would replace a device
        raise Unwritable(f"{what} {path}: not a regular file; name another one with -o")
    with path.open("rb") as file:
        if path.suffix == ".toml" or file.read(len(MAGIC)) == MAGIC:
            raise UsageError(f"{what} {path}: this is a tape or a config; name another with -o")
