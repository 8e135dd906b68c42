"""Reads a tape file by position while a recorder may still append to it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import numpy as np

from replay.errors import PlaceSilent, TapeCorrupt
from replay.tape.file import TapeFileScan
from replay.tape.file_index import PIECE_BYTES
from replay.tape.file_reader import TapeFileReader
from streams.codec import ENVELOPE_BYTES_MAX
from streams.envelope import Envelope
from streams.framing import LENGTH, SEAL_BYTES, encode_seal


class GrowingFileReader(TapeFileReader):
    """Has the records that were complete at the last `refresh`. A seal, if any, is checked."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        scan = TapeFileScan(self._file, path)
        self.is_sealed = False
        self._hasher = scan.hasher
        self._genesis = scan.chain.tip
        self._starts = np.array([scan.offset], np.uint64)

    def refresh(self) -> None:
        """Finds the records that were appended to the file since the last call.

        If the file now ends with its closing checksum (the seal), that is checked. Raises
        TapeCorrupt, and PlaceSilent if the file was deleted, replaced or shortened.
        """
        descriptor = self._file.fileno()
        opened = os.fstat(descriptor)
        is_in_place = self._path.exists() and os.path.samestat(opened, self._path.stat())
        if not is_in_place or opened.st_size < self._starts[-1]:
            raise PlaceSilent(f"{self._path} was deleted, replaced or shortened")
        while True:
            rest = os.pread(descriptor, PIECE_BYTES, int(self._starts[-1]))
            if not self._add_records(rest):
                break
        # A seal begins with a length of zero. Nothing but zeros is what a power loss leaves.
        has_zero_length = not any(rest[: LENGTH.size])
        self.is_sealed = len(rest) >= SEAL_BYTES and has_zero_length and any(rest)
        if self.is_sealed:
            tip = next(self.read(self.last - 1)).digest if self.last else self._genesis
            if rest != encode_seal(self.last, tip, self._hasher):
                for _ in super().read_all():  # raises an error with the exact position
                    pass
                raise PlaceSilent(f"{self._path} was overwritten")

    def read_all(self) -> Iterator[Envelope]:
        return islice(super().read_all(), self.last)

    def _add_records(self, piece: bytes) -> bool:
        """Indexes and hashes the complete records at the start of `piece`. False if it has none."""
        ends: list[int] = []
        offset = 0
        last_prefix_at = len(piece) - LENGTH.size
        length_at = LENGTH.unpack_from
        while offset <= last_prefix_at:
            length = length_at(piece, offset)[0]
            if length == 0:  # the seal
                break
            if length > ENVELOPE_BYTES_MAX:
                why = f"its length of {length} bytes is above the limit"
                raise TapeCorrupt(self.last + len(ends) + 1, why)
            if offset + length > last_prefix_at:  # the record ends beyond this piece
                break
            offset += LENGTH.size + length
            ends.append(offset)
        if ends:
            self._hasher.update(memoryview(piece)[:offset])
            self._starts = np.append(self._starts, np.array(ends, np.uint64) + self._starts[-1])
        return bool(ends)
