"""A sealed tape file read from any position on: its lengths and its seal are checked, all of them.

Knows bytes, as `tape_file` does. Whoever reads a stretch here checks the chain of that stretch.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import BinaryIO

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from replay.errors import TapeCorrupt
from replay.tape.file import TapeFileScan, open_tape_file, read_tape_file
from streams.codec import ENVELOPE_BYTES_MAX, decode_envelope, digest_of
from streams.envelope import Envelope
from streams.errors import Unreadable
from streams.framing import COUNT, LENGTH, SEAL_BYTES, encode_seal

Positions = npt.NDArray[np.uint64]

PIECE_BYTES = 8 << 20
BLOCK_RECORDS = 4096
LENGTH_BYTES = LENGTH.size


class TapeFileReader:
    """A `TapeReader` of a sealed tape file. Raises what `read_tape_file` raises.

    The first access by position reads the whole file once, to check its seal and to find where each
    record begins. Records are decoded when they are read.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = open_tape_file(path)

    @cached_property
    def _starts(self) -> Positions:
        return _checked_offsets(self._file, self._path)

    @property
    def last(self) -> int:
        return len(self._starts) - 1

    def read_all(self) -> Iterator[Envelope]:
        return read_tape_file(self._path)

    def read(self, after: int) -> Iterator[Envelope]:
        """The records that follow position `after`, to the last."""
        while after < self.last:
            stop = min(self.last, after + BLOCK_RECORDS)
            data, base = self._block(after, stop)
            for position in range(after + 1, stop + 1):
                yield self._decoded(position, data, base)
            after = stop

    def read_backwards(self, kind: str, upto: int) -> Iterator[Envelope]:
        """The facts of one kind, backwards from position `upto` on.

        A record that does not hold the kind's name is none, and is not decoded.
        """
        named = kind.encode()
        stop = min(upto, self.last)
        while stop > 0:
            start = max(0, stop - BLOCK_RECORDS)
            data, base = self._block(start, stop)
            end = len(data)
            while (at := data.rfind(named, 0, end)) >= 0:
                position = int(np.searchsorted(self._starts, np.uint64(base + at), "right"))
                envelope = self._decoded(position, data, base)
                if envelope.event.kind == kind:
                    yield envelope
                end = int(self._starts[position - 1]) - base
            stop = start

    def close(self) -> None:
        """Lets go of the file."""
        self._file.close()

    def _block(self, after: int, stop: int) -> tuple[bytes, int]:
        """The bytes of the records after a position, and where in the file they begin."""
        base = int(self._starts[after])
        size_bytes = int(self._starts[stop]) - base
        data = os.pread(self._file.fileno(), size_bytes, base)
        if len(data) < size_bytes:
            raise TapeCorrupt(after + 1, f"{self._path} was cut short while it was read")
        return data, base

    def _decoded(self, position: int, data: bytes, base: int) -> Envelope:
        begin, end = (int(start) - base for start in self._starts[position - 1 : position + 1])
        try:
            envelope = decode_envelope(data[begin + LENGTH_BYTES : end])
        except Unreadable as error:
            raise TapeCorrupt(position, f"its bytes cannot be read ({error})") from None
        if envelope.position != position:
            raise TapeCorrupt(position, f"a record numbered {envelope.position} stands there")
        return envelope


def _checked_offsets(file: BinaryIO, path: Path) -> Positions:
    """Where each record begins, and the seal; every byte agrees with the seal."""
    scan = TapeFileScan(file, path)
    seal_at = os.fstat(file.fileno()).st_size - SEAL_BYTES
    starts = _record_offsets(file, scan.offset, seal_at, scan.hasher)
    records = len(starts) - 1
    seal = file.read(SEAL_BYTES + 1)
    if (
        starts[-1] != seal_at
        or not _are_valid_lengths(starts)
        or not _is_valid_seal(seal, records, scan.hasher)
    ):
        raise _find_corruption(path, records)
    tip = scan.chain.tip  # of a tape without a record
    if records:
        last = os.pread(file.fileno(), seal_at - int(starts[-2]), int(starts[-2]))
        tip = digest_of(last[LENGTH_BYTES:])
    if tip != _last_digest(seal):
        raise _find_corruption(path, records)
    return starts


def _record_offsets(file: BinaryIO, begin: int, end: int, hasher: blake3) -> Positions:
    """Where one comes to by hopping from length to length, up to `end`; what lies there is hashed.

    A length may say anything here: whether these are records is for others to check.
    """
    found: list[Positions] = []
    length_at, at, base, tail = LENGTH.unpack_from, 0, begin, b""
    while piece := file.read(max(0, min(PIECE_BYTES, end - base - len(tail)))):
        hasher.update(piece)
        data = tail + piece
        hops: list[int] = []
        note, stop = hops.append, len(data) - LENGTH_BYTES
        while at <= stop:
            note(at)
            at += length_at(data, at)[0] + LENGTH_BYTES
        found.append(np.array(hops, np.uint64) + np.uint64(base))
        kept = min(at, len(data))
        at, base, tail = at - kept, base + kept, data[kept:]
    return np.concatenate([*found, np.array([base + at], np.uint64)])


def _are_valid_lengths(starts: Positions) -> bool:
    """Whether each has a length that a record may have."""
    lengths = np.diff(starts).astype(np.int64) - LENGTH_BYTES
    return bool(((lengths > 0) & (lengths <= ENVELOPE_BYTES_MAX)).all())


def _is_valid_seal(seal: bytes, records: int, hasher: blake3) -> bool:
    return len(seal) == SEAL_BYTES and seal == encode_seal(records, _last_digest(seal), hasher)


def _last_digest(seal: bytes) -> bytes:
    begin = LENGTH_BYTES + COUNT.size
    return seal[begin : begin + 32]


def _find_corruption(path: Path, records: int) -> TapeCorrupt:
    """Reads the file strictly, which raises where it breaks."""
    for _ in read_tape_file(path):
        pass
    return TapeCorrupt(records + 1, f"{path} was written to while it was read; read it again")
