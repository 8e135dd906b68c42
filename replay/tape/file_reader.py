"""Reads a sealed tape file, from the start or from any position."""

from __future__ import annotations

import os
from bisect import bisect_right
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from replay.errors import TapeCorrupt
from replay.tape.file import open_tape_file, read_tape_file
from streams.codec import decode_envelope
from streams.envelope import Envelope
from streams.errors import Unreadable
from streams.framing import LENGTH

if TYPE_CHECKING:
    from replay.tape.file_index import Offsets

BLOCK_RECORDS = 4096


class TapeFileReader:
    """A `TapeReader` of a sealed tape file. Raises what `read_tape_file` raises.

    The first access by position reads the whole file once, to check its seal and to find where each
    record begins. Records are decoded when they are read.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = open_tape_file(path)

    @cached_property
    def _starts(self) -> Offsets:
        from replay.tape.file_index import checked_offsets  # loads numpy; `read_all` needs none

        return checked_offsets(self._file, self._path)

    @property
    def last(self) -> int:
        return len(self._starts) - 1

    def read_all(self) -> Iterator[Envelope]:
        return read_tape_file(self._path)

    def read(self, after: int) -> Iterator[Envelope]:
        """The records after a position, read from the file a block at a time."""
        while after < self.last:
            stop = min(self.last, after + BLOCK_RECORDS)
            data, base = self._block(after, stop)
            for position in range(after + 1, stop + 1):
                yield self._decoded(position, data, base)
            after = stop

    def read_backwards(self, kind: str, upto: int) -> Iterator[Envelope]:
        """The events of one kind from `upto` back to the first.

        Decodes only the records whose bytes contain the kind's name.
        """
        needle = kind.encode()
        stop = min(upto, self.last)
        while stop > 0:
            start = max(0, stop - BLOCK_RECORDS)
            data, base = self._block(start, stop)
            end = len(data)
            while (found_at := data.rfind(needle, 0, end)) >= 0:
                # `_starts` has each record's offset, so this is the record around the match.
                position = bisect_right(self._starts, base + found_at)
                envelope = self._decoded(position, data, base)
                if envelope.event.kind == kind:
                    yield envelope
                end = int(self._starts[position - 1]) - base
            stop = start

    def close(self) -> None:
        self._file.close()

    def _block(self, after: int, stop: int) -> tuple[bytes, int]:
        """The bytes of the records in (after, stop], and their offset in the file."""
        base = int(self._starts[after])
        size_bytes = int(self._starts[stop]) - base
        data = os.pread(self._file.fileno(), size_bytes, base)
        if len(data) < size_bytes:
            raise TapeCorrupt(after + 1, f"{self._path} was truncated while it was read")
        return data, base

    def _decoded(self, position: int, data: bytes, base: int) -> Envelope:
        """Decodes the record at `position` from `data`, which begins at file offset `base`."""
        begin, end = (int(start) - base for start in self._starts[position - 1 : position + 1])
        try:
            envelope = decode_envelope(data[begin + LENGTH.size : end])
        except Unreadable as error:
            raise TapeCorrupt(position, f"its bytes cannot be read ({error})") from None
        if envelope.position != position:
            raise TapeCorrupt(position, f"the record there has position {envelope.position}")
        return envelope
