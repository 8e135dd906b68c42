"""A file with what a process has folded from a tape.

    file = magic with the release, blake3 of the rest, msgpack

It is a cache. One that cannot be read or written costs time and a note, and is never an error.
"""

from __future__ import annotations

import sys
from array import array
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any, get_type_hints

import msgspec
from blake3 import blake3
from pydantic import BaseModel

from decodiloco.process.progress import Notify
from streams.atomic_file import write_atomically
from streams.errors import Unreadable

MAGIC = f"decodiloco index 7 {version('decodiloco')}\n".encode()
FILE_BYTES_MAX = 2**30


class CacheFile:
    """One cache file, called `what` in notes. Its user checks that it belongs to the tape."""

    def __init__(self, path: Path, what: str, note: Notify) -> None:
        self._path = path
        self._what = what
        self._note = note
        self._has_failed = False

    def read[T](self, decode: Callable[[bytes], T]) -> T | None:
        """The decoded file, or None. If `decode` raises Unreadable, the file is deleted."""
        try:
            if not self._path.is_file():
                return None
            if self._path.stat().st_size > FILE_BYTES_MAX:
                raise Unreadable("it is too large")
            return decode(self._path.read_bytes())
        except (OSError, Unreadable) as error:
            self.reject(str(error))
            return None

    def reject(self, why: str) -> None:
        """Notes why the file is unusable, and deletes it so that the note comes only once."""
        self._note(f"ignoring the {self._what} {self._path}: {why}; reading the whole tape")
        self.remove()

    def remove(self) -> None:
        with suppress(OSError):
            self._path.unlink()

    def write(self, payload: bytes) -> None:
        """Replaces the file atomically. A failure is no error, and only the first is noted."""
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(self._path, payload, is_durable=False)
        except OSError as error:
            if not self._has_failed:
                self._note(
                    f"cannot write the {self._what} {self._path}: {error.strerror or error}; the "
                    "next start reads these events again"
                )
            self._has_failed = True


def print_note(text: str) -> None:
    """Prints a note to stderr, for a command whose stdout is its report."""
    print(f"decodiloco: {text}", file=sys.stderr, flush=True)


def encode_saved(saved: object) -> bytes:
    """The msgpack of a value. A plain class must annotate all its attributes; arrays are "Q"."""
    return msgspec.msgpack.encode(saved, enc_hook=_to_plain)


def with_checksum(body: bytes) -> bytes:
    return MAGIC + blake3(body).digest() + body


def decode_saved[T](payload: bytes, kind: type[T]) -> T:
    """Decodes a cache file, which is MAGIC, a digest and msgpack, as `kind`. Raises Unreadable."""
    if not payload.startswith(MAGIC):
        raise Unreadable("it was not written by this release")
    body = memoryview(payload)[len(MAGIC) + blake3.digest_size :]
    if not payload.startswith(blake3(body).digest(), len(MAGIC)):
        raise Unreadable("it is damaged")
    with format_errors():
        return msgspec.msgpack.decode(body, type=kind, dec_hook=_object_from_plain)


@contextmanager
def format_errors() -> Iterator[None]:
    """Raises Unreadable for data that does not fit its type."""
    try:
        yield
    except msgspec.MsgspecError, ValueError, LookupError, OverflowError, RecursionError:
        raise Unreadable("it has another format") from None


def from_plain[T](kind: type[T], plain: object) -> T:
    """A value of this type from its plain data."""
    return msgspec.convert(plain, kind, dec_hook=_object_from_plain)


def fields_from_plain(kind: type, plain: object) -> dict[str, Any]:
    """Some attributes of a class, by name, each of its annotated type."""
    types = get_type_hints(kind)
    fields = from_plain(dict[str, Any], plain)
    return {name: from_plain(types[name], value) for name, value in fields.items()}


def _to_plain(value: Any) -> Any:
    return value.tobytes() if isinstance(value, array) else vars(value)


def _object_from_plain(kind: Any, plain: Any) -> Any:
    """Builds a type that msgspec does not know. A plain class is filled without its `__init__`."""
    if kind == array[int]:
        return array("Q", plain)
    if kind == Counter[str]:
        return Counter(from_plain(dict[str, int], plain))
    if issubclass(kind, BaseModel):
        return kind.model_validate(plain, strict=False)
    fields = fields_from_plain(kind, plain)
    if fields.keys() != get_type_hints(kind).keys():
        raise ValueError("an attribute is missing")
    instance = object.__new__(kind)
    vars(instance).update(fields)
    return instance
