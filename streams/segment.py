"""A segment: a range of a tape's records as one sealed blob of an archive.

    segment = header, record ..., seal      (streams.framing)
    header  = canonical msgpack [run, position before the first record, digest of that record]

So segments form a chain, as records do. The digest at position 0 is the genesis digest of the run.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from blake3 import blake3

from streams.chain import Chain
from streams.codec import ENVELOPE_BYTES_MAX, decode_envelope, encode_envelope, pack, unpack
from streams.envelope import Envelope
from streams.errors import BadName, ChainBroken, SegmentCorrupt, Unreadable
from streams.framing import LENGTH, SEAL_BYTES, encode_file_header, encode_record, encode_seal
from streams.subjects import check_name

MAGIC = b"decodiloco part\n"
VERSION = 1
HEADER_BYTES_MAX = 256
RECORDS_MAX = 1000
SEGMENT_BYTES_MAX = RECORDS_MAX * (LENGTH.size + ENVELOPE_BYTES_MAX) + SEAL_BYTES + 512


@dataclass(frozen=True, slots=True)
class Segment:
    """At least one record of a run's tape; `before` is the end of the chain that they follow."""

    before: Chain
    records: tuple[Envelope, ...]

    @property
    def first(self) -> int:
        return self.before.position + 1

    @property
    def last(self) -> int:
        return self.before.position + len(self.records)

    @property
    def end(self) -> Chain:
        return Chain(self.before.run, self.last, self.records[-1].digest)


def encode_segment(before: Chain, records: Sequence[Envelope]) -> bytes:
    """Encodes consecutive records as one archive blob: a header, the records, and a checksum seal.

    `before` is the position and digest of the record before them. Raises ChainBroken if they do
    not follow it.
    """
    assert 1 <= len(records) <= RECORDS_MAX
    pieces = [encode_file_header(MAGIC, VERSION, pack([before.run, before.position, before.tip]))]
    chain = before
    for record in records:
        chain = chain.extend(record)
        pieces.append(encode_record(encode_envelope(record)))
    body = b"".join(pieces)
    return body + encode_seal(len(records), chain.tip, blake3(body))


def decode_segment(payload: bytes, name: str) -> Segment:
    """Decodes a segment and checks every byte.

    Raises SegmentCorrupt, which mentions `name`, whatever the bytes are.
    """
    try:
        before, offset = _decode_header(payload)
        chain = before
        records = []
        end = len(payload) - SEAL_BYTES
        while offset < end:
            (length,) = LENGTH.unpack_from(payload, offset)
            offset += LENGTH.size
            if not 0 < length <= min(ENVELOPE_BYTES_MAX, end - offset):
                raise Unreadable(f"invalid record length {length}")
            record = decode_envelope(payload[offset : offset + length])
            chain = chain.extend(record)
            records.append(record)
            offset += length
        if not 1 <= len(records) <= RECORDS_MAX:
            raise Unreadable(f"it has {len(records)} records")
        seal = encode_seal(len(records), chain.tip, blake3(payload[:end]))
        if payload[end:] != seal:
            raise Unreadable("the seal does not match")
    except (Unreadable, ChainBroken, BadName) as error:
        raise SegmentCorrupt(f"segment {name} is corrupt: {error}") from None
    return Segment(before, tuple(records))


def _decode_header(payload: bytes) -> tuple[Chain, int]:
    """Decodes a segment's header. Raises Unreadable.

    Returns the position and digest of the record before the segment, and the offset of its records.
    """
    fixed = len(MAGIC) + 2 + LENGTH.size  # the magic, a two-byte version, the header's length
    if len(payload) < fixed + SEAL_BYTES or payload[: len(MAGIC)] != MAGIC:
        raise Unreadable("it does not start as a segment does")
    version = int.from_bytes(payload[len(MAGIC) : len(MAGIC) + 2], "big")
    if version != VERSION:
        raise Unreadable(f"segment version {version}; this build reads {VERSION}")
    (length,) = LENGTH.unpack_from(payload, fixed - LENGTH.size)
    if length > min(HEADER_BYTES_MAX, len(payload) - fixed - SEAL_BYTES):
        raise Unreadable(f"invalid header length {length}")
    header = payload[fixed : fixed + length]
    value = unpack(header, HEADER_BYTES_MAX)
    if not isinstance(value, tuple) or len(value) != 3:
        raise Unreadable("the header is not [run, position, digest]")
    run, position, digest = value
    if not isinstance(run, str) or type(position) is not int or not isinstance(digest, bytes):
        raise Unreadable("the header is not [run, position, digest]")
    if position < 0 or len(digest) != 32 or pack([run, position, digest]) != header:
        raise Unreadable("the header is not in canonical form")
    before = Chain(check_name(run, "run"), position, digest if position else b"")
    if before.tip != digest:
        raise Unreadable("its first record does not follow the run's genesis digest")
    return before, fixed + length
