"""The tape file format and its strict parser.

    file   = magic, version (2), header length (4), header, record ..., seal
    header = canonical msgpack [run, store URL]
    record = payload length (4), payload: the envelope's canonical bytes
    seal   = 0 (4), count (8), digest of the last record (32), blake3 of every byte before (32)

Numbers are big-endian. No record is empty, so a length of zero starts the seal.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from blake3 import blake3

from replay.errors import PlaceUnknown, TapeCorrupt, TapeUnsealed
from streams.chain import Chain, check_follows
from streams.codec import ENVELOPE_BYTES_MAX, decode_envelope, digest_of, pack, unpack
from streams.envelope import Envelope
from streams.errors import BadName, Unreadable, os_errors_as
from streams.framing import COUNT, LENGTH, SEAL_BYTES, encode_file_header, encode_seal
from streams.subjects import check_name

MAGIC = b"decodiloco tape\n"
VERSION = 1
VERSION_BYTES = 2
HEADER_BYTES_MAX = 4096
READ_AHEAD_BYTES = 1 << 20
UNHASHED_PIECES_MAX = 512  # lengths and records; hashed one by one they take several times as long
PREVIOUS_ENDS_BYTES = 48  # a record has the digest of the one before it within so many bytes

UNSEALED = (
    "the file ends without a seal: it is still being recorded, or the recorder was killed; "
    "`replay record RUN -o FILE` continues and seals it, and so does continuing the run with `up`"
)


@dataclass(frozen=True, slots=True)
class TapeFileHeader:
    """The run's name and its store URL, without credentials."""

    run: str
    store: str


def encode_header(header: TapeFileHeader) -> bytes:
    """The first bytes of a tape file."""
    body = pack([header.run, header.store])
    assert len(body) <= HEADER_BYTES_MAX
    return encode_file_header(MAGIC, VERSION, body)


def read_header(path: Path) -> TapeFileHeader:
    """Reads only the header; the rest of the file is not checked."""
    with open_tape_file(path) as file:
        return TapeFileScan(file, path).header


def read_tape_file(path: Path) -> Iterator[Envelope]:
    """Yields every record of a sealed tape file, checked for its chain and canonical encoding.

    Raises TapeCorrupt or ChainBroken, with the position, for any changed byte and any removed,
    added or moved record. The seal is checked at the end; TapeUnsealed if there is none.
    """
    with open_tape_file(path) as file:
        scan = TapeFileScan(file, path)
        yield from scan.records()
        if scan.ending != "sealed":
            torn = "the last record is truncated; " if scan.ending == "torn" else ""
            raise TapeUnsealed(scan.chain.position + 1, torn + UNSEALED)


class TapeFileScan:
    """One pass over a tape file; the constructor reads the header.

    After `records()` is exhausted, `ending` is "sealed", "open" (complete records, no seal) or
    "torn" (an incomplete record or seal starts at `offset`).
    """

    def __init__(self, file: BinaryIO, path: Path) -> None:
        """Starts a pass over a tape file by reading its header."""
        self._file = file
        self._path = path
        self._hasher = blake3()
        self._unhashed: list[bytes] = []  # read, and waiting to be hashed in one go
        self._position = 0  # of the last record read, whose digest follows
        self._digest = b""
        self.offset = 0  # in the file, after the accepted bytes
        self.ending = "unread"
        self.header = self._read_header()

    @property
    def chain(self) -> Chain:
        """The end of the tape as far as it was read."""
        return Chain(self.header.run, self._position, self._digest)

    @property
    def hasher(self) -> blake3:
        """The hash of all bytes before `offset`."""
        self._hash()
        return self._hasher

    def records(self) -> Iterator[Envelope]:
        """Yields the file's records, each checked to follow the previous one in the hash chain.

        It then sets `ending`: "sealed" after the closing checksum (the seal), "open" without one,
        or "torn" if the file ends within a record.
        """
        read = self._file.read
        position = self._position + 1
        tip = self.chain.tip
        while True:
            prefix = read(LENGTH.size)
            if len(prefix) < LENGTH.size:
                self.ending = "torn" if prefix else "open"
                return
            length = LENGTH.unpack(prefix)[0]
            if length == 0:  # no record is empty, so this starts the seal
                self._read_seal(prefix)
                return
            if length > ENVELOPE_BYTES_MAX:
                raise TapeCorrupt(position, f"its length of {length} bytes is above the limit")
            payload = read(length)
            if len(payload) < length:
                self.ending = "torn"
                return
            try:
                envelope = decode_envelope(payload)
            except Unreadable as error:
                raise TapeCorrupt(position, f"its bytes cannot be read ({error})") from None
            check_follows(envelope, position - 1, tip)
            self._add_read(prefix, payload)
            self._position = position
            self._digest = envelope.digest
            position += 1
            tip = envelope.digest
            yield envelope

    def skip_to_end(self) -> None:
        """Like exhausting `records()`, but decodes no record that a later digest confirms."""
        if not self._skip_sealed():
            self._skip_chained()
        self._file.seek(self.offset)
        for _ in self.records():
            pass

    def _skip_sealed(self) -> bool:
        """Skips all records without decoding them, if the file's closing checksum is valid.

        That seal is a zero length, the number of records, the last one's digest, and a hash of the
        whole file. Returns False, and does not move, if there is no valid one.
        """
        descriptor = self._file.fileno()
        hasher = self.hasher.copy()
        seal_at = os.fstat(descriptor).st_size - SEAL_BYTES
        seal = os.pread(descriptor, SEAL_BYTES, seal_at) if seal_at > self.offset else b""
        if not seal.startswith(LENGTH.pack(0)):
            return False
        for start in range(self.offset, seal_at, READ_AHEAD_BYTES):
            hasher.update(os.pread(descriptor, min(READ_AHEAD_BYTES, seal_at - start), start))
        count = COUNT.unpack_from(seal, LENGTH.size)[0]
        digest = seal[LENGTH.size + COUNT.size :][: blake3.digest_size]
        if seal != encode_seal(count, digest, hasher):
            return False
        self._hasher = hasher
        self.offset = seal_at
        self._position = count
        self._digest = digest
        return True

    def _skip_chained(self) -> None:
        """Skips the records that are known to be intact, without decoding them.

        Each record has the digest of the previous one near its start, which confirms that one. The
        last record has no successor, so it is left for `records` to check.
        """
        prefix, payload = self._next_undecoded()
        if self.chain.tip not in payload[:PREVIOUS_ENDS_BYTES]:
            return
        while True:
            digest = digest_of(payload)
            next_prefix, next_payload = self._next_undecoded()
            if digest not in next_payload[:PREVIOUS_ENDS_BYTES]:
                return
            self._add_read(prefix, payload)
            self._position += 1
            self._digest = digest
            prefix = next_prefix
            payload = next_payload

    def _next_undecoded(self) -> tuple[bytes, bytes]:
        """Reads the next length prefix and payload unchecked; `records` reports what is wrong."""
        prefix = self._file.read(LENGTH.size)
        return prefix, self._file.read(min(int.from_bytes(prefix), ENVELOPE_BYTES_MAX))

    def _read_seal(self, prefix: bytes) -> None:
        """Checks the file's closing checksum (the seal), whose first bytes are `prefix`.

        Sets `ending` to "sealed", or to "torn" if it is incomplete. Raises TapeCorrupt if it is
        wrong.
        """
        last = self.chain.position
        rest = self._file.read(SEAL_BYTES - len(prefix) + 1)  # one more shows extra bytes
        seal = prefix + rest
        if len(seal) < SEAL_BYTES or self._is_blank(seal):
            self.ending = "torn"
            return
        if len(seal) > SEAL_BYTES:
            raise TapeCorrupt(last + 1, "unexpected bytes after the seal, or in its place")
        count = COUNT.unpack_from(seal, LENGTH.size)[0]
        if count != last:
            raise TapeCorrupt(
                min(count, last) + 1, f"the seal counts {count} records; the file has {last}"
            )
        if seal != encode_seal(last, self.chain.tip, self.hasher):
            raise TapeCorrupt(
                last, "checksum mismatch: the seal, this record or the header changed"
            )
        self.ending = "sealed"

    def _is_blank(self, begin: bytes) -> bool:
        """Whether only zeros follow: space that the file system allocated before a power loss."""
        piece = begin
        while piece:
            if any(piece):
                return False
            piece = self._file.read(READ_AHEAD_BYTES)
        return True

    def _read_header(self) -> TapeFileHeader:
        """Parses the start of the file. Raises TapeCorrupt unless it is a canonical header."""
        fixed_bytes = len(MAGIC) + VERSION_BYTES + LENGTH.size
        fixed = self._file.read(fixed_bytes)
        if not fixed.startswith(MAGIC) or len(fixed) < fixed_bytes:
            raise TapeCorrupt(1, f"{self._path} does not start with a tape file header")
        version = int.from_bytes(fixed[len(MAGIC) : len(MAGIC) + VERSION_BYTES], "big")
        if version != VERSION:
            raise TapeCorrupt(1, f"tape file version {version}; this build reads {VERSION}")
        length = LENGTH.unpack(fixed[-LENGTH.size :])[0]
        body = self._file.read(length) if length <= HEADER_BYTES_MAX else b""
        try:
            run, store = unpack(body, HEADER_BYTES_MAX)
            header = TapeFileHeader(check_name(run, "run"), store)
            if not isinstance(store, str) or encode_header(header) != fixed + body:
                raise ValueError("not in canonical form")
        except (Unreadable, BadName, TypeError, ValueError) as error:
            raise TapeCorrupt(1, f"the header of {self._path} cannot be read ({error})") from None
        self._add_read(fixed, body)
        return header

    def _add_read(self, prefix: bytes, rest: bytes) -> None:
        """Moves `offset` past accepted bytes, and queues them for hashing."""
        self._unhashed += prefix, rest
        self.offset += len(prefix) + len(rest)
        if len(self._unhashed) >= UNHASHED_PIECES_MAX:
            self._hash()

    def _hash(self) -> None:
        self._hasher.update(b"".join(self._unhashed))
        self._unhashed.clear()


def open_tape_file(path: Path) -> BinaryIO:
    """Opens a tape file for reading. Raises PlaceUnknown with the operating system's reason."""
    with os_errors_as(PlaceUnknown, f"tape file {path}"):
        return path.open("rb", buffering=READ_AHEAD_BYTES)
