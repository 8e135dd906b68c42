"""What a process has folded from a tape, saved so that the next one reads only what is newer.

The digest of the last folded record covers all before it, so one look at the tape shows whether
the file belongs to it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from decodiloco.connect.backends import Backends, run_folder_name
from decodiloco.connect.cache_file import (
    CacheFile,
    decode_saved,
    encode_saved,
    format_errors,
    with_checksum,
)
from decodiloco.process.progress import Notify
from streams.envelope import Envelope
from streams.tape import Tape, read_existing

UNSAVED_EVENTS_MIN = 500  # fewer are folded in a tenth of a second
EVENT_BYTES = 400  # on a tape, roughly

InThread = Callable[[Callable[[], Any]], Awaitable[Any]]


async def cache_path(backends: Backends, name: str) -> Path | None:
    """The file of this name for the run, beside its learners' folders; None if there is none."""
    if backends.cache_folder is None:
        return None
    [first] = await read_existing(backends.tape, 0, 1)
    folder = backends.cache_folder / run_folder_name(backends.tape.run, first.digest)
    return folder / f"{name}.snapshot"


class Folded[T](NamedTuple):
    """The `value` after the record with this position and digest."""

    position: int
    digest: bytes
    value: T


class TapeCache[T]:
    """One file. `decode` makes the value from the plain data of what was given to `save`."""

    def __init__(self, path: Path, decode: Callable[[Any], T], note: Notify) -> None:
        self.file = CacheFile(path, "snapshot", note)
        self._decode_value = decode
        self._position = 0
        self._size_bytes = 0

    async def resume(self, tape: Tape, in_thread: InThread = asyncio.to_thread) -> Folded[T] | None:
        """Loads the state that an earlier process saved; None unless it comes from this tape.

        The tape must have a record with the saved digest at the saved position.
        """
        saved = await in_thread(self.load)
        if saved is None:
            return None
        found = await tape.read(saved.position - 1, 1)
        confirm = partial(self.confirm, saved, found[0] if found else None)
        confirmed: Folded[T] | None = await in_thread(confirm)  # it may delete the file
        return confirmed

    def load(self) -> Folded[T] | None:
        """The file's content. Pass it to `confirm`."""
        return self.file.read(self._decode)

    def confirm(self, saved: Folded[T] | None, record: Envelope | None) -> Folded[T] | None:
        """Returns the saved state if it belongs to this tape; otherwise deletes its file.

        `record` is what the tape has at the saved position. Its digest must be the saved one.
        """
        if saved is None:
            return None
        if record is None or record.digest != saved.digest:
            self.file.reject("it belongs to another tape, or a longer one")
            return None
        self._position = saved.position
        return saved

    def is_due(self, position: int) -> bool:
        """A large value is saved less often, so that it costs no more bytes than the tape."""
        return position - self._position >= max(UNSAVED_EVENTS_MIN, self._size_bytes // EVENT_BYTES)

    def is_behind(self, position: int) -> bool:
        """Whether the file lacks any record of a tape that is long enough to need it."""
        return position != self._position and position >= UNSAVED_EVENTS_MIN

    def encode(self, folded: Folded[Any]) -> bytes:
        """The bytes of the file, for a value that `encode_saved` takes. It then counts as saved."""
        payload = with_checksum(encode_saved(folded))
        self._position = folded.position
        self._size_bytes = len(payload)
        return payload

    async def save(self, folded: Folded[Any], in_thread: InThread = asyncio.to_thread) -> None:
        """Writes the file. It encodes before it waits, so the value may change meanwhile."""
        await in_thread(partial(self.file.write, self.encode(folded)))

    def _decode(self, payload: bytes) -> Folded[T]:
        position, digest, plain = decode_saved(payload, tuple[int, bytes, Any])
        self._size_bytes = len(payload)
        with format_errors():
            return Folded(position, digest, self._decode_value(plain))
