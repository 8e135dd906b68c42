"""Finds the records of a sealed tape file without decoding them, and checks the seal."""

from __future__ import annotations

import os
from pathlib import Path
from typing import BinaryIO

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from replay.errors import TapeCorrupt
from replay.tape.file import TapeFileScan, read_tape_file
from streams.codec import ENVELOPE_BYTES_MAX, digest_of
from streams.framing import COUNT, LENGTH, SEAL_BYTES, encode_seal

Offsets = npt.NDArray[np.uint64]

PIECE_BYTES = 8 << 20
LENGTH_BYTES = LENGTH.size


def checked_offsets(file: BinaryIO, path: Path) -> Offsets:
    """Finds where each record of a tape file starts, and then its closing checksum (seal).

    Records are not decoded: the seal's hash covers all bytes. Raises what `read_tape_file` raises
    if it does not match, or does not name the last record's digest.
    """
    scan = TapeFileScan(file, path)
    seal_at = os.fstat(file.fileno()).st_size - SEAL_BYTES
    starts = _record_offsets(file, scan.offset, seal_at, scan.hasher)
    records = len(starts) - 1
    seal = file.read(SEAL_BYTES + 1)
    is_intact = (
        starts[-1] == seal_at
        and _are_valid_lengths(starts)
        and _is_valid_seal(seal, records, scan.hasher)
    )
    if not is_intact:
        raise _find_corruption(path, records)
    tip = scan.chain.tip  # the digest of an empty tape
    if records:
        last_start = int(starts[-2])
        last_record = os.pread(file.fileno(), seal_at - last_start, last_start)
        tip = digest_of(last_record[LENGTH_BYTES:])
    if tip != _last_digest(seal):
        raise _find_corruption(path, records)
    return starts


def _record_offsets(file: BinaryIO, begin: int, end: int, hasher: blake3) -> Offsets:
    """The file offset of each record from `begin` on, and last that of whatever follows.

    Each record starts with its length, so this hops from one to the next. It reads the file in
    large pieces up to `end`, and feeds them to `hasher`. The caller validates the result.
    """
    found: list[Offsets] = []
    length_at = LENGTH.unpack_from
    data_offset = begin  # of `data` in the file
    next_record = 0  # its offset in `data`; beyond the end when a record spans two pieces
    tail = b""  # the start of a length prefix that the previous piece cut off
    while piece := file.read(max(0, min(PIECE_BYTES, end - data_offset - len(tail)))):
        hasher.update(piece)
        data = tail + piece
        offsets: list[int] = []
        append = offsets.append
        stop = len(data) - LENGTH_BYTES
        while next_record <= stop:
            append(next_record)
            next_record += length_at(data, next_record)[0] + LENGTH_BYTES
        found.append(np.array(offsets, np.uint64) + np.uint64(data_offset))
        consumed = min(next_record, len(data))
        next_record -= consumed
        data_offset += consumed
        tail = data[consumed:]
    return np.concatenate([*found, np.array([data_offset + next_record], np.uint64)])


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
