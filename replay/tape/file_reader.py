"""Reads a sealed tape file, from the start or from any position."""

from __future__ import annotations

import os
from bisect import bisect_right
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import BinaryIO

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from replay.errors import PlaceSilent, TapeCorrupt
from replay.tape.file import TapeFileScan, open_tape_file, read_tape_file
from streams.codec import ENVELOPE_BYTES_MAX, decode_envelope, digest_of
from streams.envelope import Envelope
from streams.errors import Unreadable
from streams.framing import COUNT, LENGTH, SEAL_BYTES, encode_seal

BLOCK_RECORDS = 4096

Offsets = npt.NDArray[np.uint64]

PIECE_BYTES = 8 << 20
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
    def _starts(self) -> Offsets:

        return checked_offsets(self._file, self._path)

    @property
    def last(self) -> int:
        return len(self._starts) - 1

    def read_all(self) -> Iterator[Envelope]:
        return read_tape_file(self._path)

    def read(self, after: int) -> Iterator[Envelope]:
        while after < self.last:
            stop = min(self.last, after + BLOCK_RECORDS)
            data, base = self._block(after, stop)
            for position in range(after + 1, stop + 1):
                yield self._decoded(position, data, base)
            after = stop

    def read_backwards(self, kind: str, upto: int) -> Iterator[Envelope]:
        """Decodes only the records whose bytes contain the kind's name."""
        needle = kind.encode()
        stop = min(upto, self.last)
        while stop > 0:
            start = max(0, stop - BLOCK_RECORDS)
            data, base = self._block(start, stop)
            end = len(data)
            while (at := data.rfind(needle, 0, end)) >= 0:
                position = bisect_right(self._starts, base + at)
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
        begin, end = (int(start) - base for start in self._starts[position - 1 : position + 1])
        try:
            envelope = decode_envelope(data[begin + LENGTH.size : end])
        except Unreadable as error:
            raise TapeCorrupt(position, f"its bytes cannot be read ({error})") from None
        if envelope.position != position:
            raise TapeCorrupt(position, f"the record there has position {envelope.position}")
        return envelope


# Finds the records of a sealed tape file without decoding them, and checks the seal.


def checked_offsets(file: BinaryIO, path: Path) -> Offsets:
    """The offset of each record, then that of the seal. Raises what `read_tape_file` raises."""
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
    tip = scan.chain.tip  # the digest of an empty tape
    if records:
        last = os.pread(file.fileno(), seal_at - int(starts[-2]), int(starts[-2]))
        tip = digest_of(last[LENGTH_BYTES:])
    if tip != _last_digest(seal):
        raise _find_corruption(path, records)
    return starts


def _record_offsets(file: BinaryIO, begin: int, end: int, hasher: blake3) -> Offsets:
    """Follows the length prefixes up to `end` and hashes the bytes. The caller validates them."""
    found: list[Offsets] = []
    length_at, at, base, tail = LENGTH.unpack_from, 0, begin, b""
    while piece := file.read(max(0, min(PIECE_BYTES, end - base - len(tail)))):
        hasher.update(piece)
        data = tail + piece
        offsets: list[int] = []
        append, stop = offsets.append, len(data) - LENGTH_BYTES
        while at <= stop:
            append(at)
            at += length_at(data, at)[0] + LENGTH_BYTES
        found.append(np.array(offsets, np.uint64) + np.uint64(base))
        kept = min(at, len(data))
        at, base, tail = at - kept, base + kept, data[kept:]
    return np.concatenate([*found, np.array([base + at], np.uint64)])


def _are_valid_lengths(starts: Offsets) -> bool:
    lengths = np.diff(starts).astype(np.int64) - LENGTH_BYTES
    return bool(((lengths > 0) & (lengths <= ENVELOPE_BYTES_MAX)).all())


def _is_valid_seal(seal: bytes, records: int, hasher: blake3) -> bool:
    return len(seal) == SEAL_BYTES and seal == encode_seal(records, _last_digest(seal), hasher)


def _last_digest(seal: bytes) -> bytes:
    begin = LENGTH_BYTES + COUNT.size
    return seal[begin : begin + 32]


def _find_corruption(path: Path, records: int) -> TapeCorrupt:
    """Parses the whole file, which raises an error with the exact position."""
    for _ in read_tape_file(path):
        pass
    return TapeCorrupt(records + 1, f"{path} was written to while it was read; read it again")


# Reads a tape file by position while a recorder may still append to it.


class GrowingFileReader(TapeFileReader):
    """Has the records that were complete at the last `refresh`. A seal, if any, is checked."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        scan = TapeFileScan(self._file, path)
        self.is_sealed = False
        self._hasher, self._genesis = scan.hasher, scan.chain.tip
        self._starts = np.array([scan.offset], np.uint64)

    def refresh(self) -> None:
        """Raises TapeCorrupt, and PlaceSilent if the file was deleted, replaced or shortened."""
        descriptor = self._file.fileno()
        opened = os.fstat(descriptor)
        is_in_place = self._path.exists() and os.path.samestat(opened, self._path.stat())
        if not is_in_place or opened.st_size < self._starts[-1]:
            raise PlaceSilent(f"{self._path} was deleted, replaced or shortened")
        while self._add_records(rest := os.pread(descriptor, PIECE_BYTES, int(self._starts[-1]))):
            pass
        self.is_sealed = len(rest) >= SEAL_BYTES and not any(rest[: LENGTH.size]) and any(rest)
        if self.is_sealed:
            tip = next(self.read(self.last - 1)).digest if self.last else self._genesis
            if rest != encode_seal(self.last, tip, self._hasher):
                for _ in self.read_all():  # raises an error with the exact position
                    pass
                raise PlaceSilent(f"{self._path} was overwritten")

    def _add_records(self, piece: bytes) -> bool:
        """Whether the piece begins with a complete record."""
        ends: list[int] = []
        at, size, length_at = 0, len(piece) - LENGTH.size, LENGTH.unpack_from
        while at <= size and (length := length_at(piece, at)[0]):
            if length > ENVELOPE_BYTES_MAX:
                why = f"its length of {length} bytes is above the limit"
                raise TapeCorrupt(self.last + len(ends) + 1, why)
            if at + length > size:
                break
            at += LENGTH.size + length
            ends.append(at)
        if ends:
            self._hasher.update(memoryview(piece)[:at])
            self._starts = np.append(self._starts, np.array(ends, np.uint64) + self._starts[-1])
        return bool(ends)
