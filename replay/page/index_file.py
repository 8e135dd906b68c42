"""The index of a long tape as a file beside it: magic, blake3 of the rest, msgpack.

It is a cache. One that cannot be read or written costs time, and is never an error.
"""

from __future__ import annotations

from array import array
from importlib.metadata import version
from pathlib import Path
from typing import Any

import msgspec
from blake3 import blake3

from decodiloco.store.run.kept_states import KeptStates
from decodiloco.store.run.opening import Opening
from replay.page.history import RunHistory, SavedHistory
from replay.page.keyframes import KEYFRAMES_BYTES_MAX
from replay.progress import Notify
from replay.tape.output_file import output_file
from replay.tape.source import TAPE_NAME, TapeSource
from streams.errors import Failure, Unreadable

MAGIC = f"decodiloco index 3 {version('decodiloco')}\n".encode()
INDEX_BYTES_MAX = 4 * KEYFRAMES_BYTES_MAX
UNSAVED_EVENTS_MAX = 10_000  # fewer are folded in under a second


class IndexFile:
    """A run that is named by an address has no folder, and so no file."""

    def __init__(self, source: TapeSource, note: Notify) -> None:
        beside = source.stores.beside
        tape = source.path or (beside.with_name(TAPE_NAME) if beside else None)
        self.path: Path | None = tape.with_name(f"{tape.name}.index") if tape else None
        self._note = note
        self._position = 0

    def load(self, opening: Opening) -> RunHistory | None:
        """The saved history. The caller checks that it is that of its tape."""
        try:
            if self.path is None or not self.path.is_file():
                return None
            if self.path.stat().st_size > INDEX_BYTES_MAX:
                raise Unreadable("it is too large")
            history = decode_index(opening, self.path.read_bytes())
        except (OSError, Unreadable) as error:
            self.reject(str(error))
            return None
        self._position = history.position
        return history

    def reject(self, why: str) -> None:
        self._note(f"ignoring the index {self.path}: {why}; reading the whole tape")
        self._position = 0

    def save(self, history: RunHistory) -> None:
        """Writes the file, if that spares the next start enough events."""
        if self.path is None or history.position - self._position <= UNSAVED_EVENTS_MAX:
            return
        self._position = history.position
        try:
            with output_file(self.path, "index") as temporary:
                temporary.write_bytes(with_checksum(encode_saved(history.saved())))
        except Failure as error:
            why = str(error).partition("; name another")[0]
            self._note(f"cannot write the {why}; the next start reads these events again")


def encode_saved(saved: SavedHistory) -> bytes:
    return msgspec.msgpack.encode(saved, enc_hook=_to_plain)


def with_checksum(body: bytes) -> bytes:
    return MAGIC + blake3(body).digest() + body


def decode_index(opening: Opening, payload: bytes) -> RunHistory:
    """Raises Unreadable."""
    if not payload.startswith(MAGIC):
        raise Unreadable("it was not written by this release")
    body = memoryview(payload)[len(MAGIC) + blake3.digest_size :]
    if not payload.startswith(blake3(body).digest(), len(MAGIC)):
        raise Unreadable("it is damaged")
    try:
        saved = msgspec.msgpack.decode(body, type=SavedHistory, dec_hook=_kept_states)
        return RunHistory(opening, saved)
    except (msgspec.DecodeError, ValueError, LookupError, OverflowError, RecursionError):
        raise Unreadable("it has another format") from None


def _to_plain(value: Any) -> Any:
    return vars(value) if isinstance(value, KeptStates) else value.tolist()


def _kept_states(_: type, plain: Any) -> KeptStates:
    kept = KeptStates()
    for name, empty in vars(kept).items():
        is_array = isinstance(empty, array)
        value = array(empty.typecode, plain[name]) if is_array else type(empty)(plain[name])
        setattr(kept, name, value)
    return kept
