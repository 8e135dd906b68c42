"""The binary layout of records in a file or blob, and the seal at its end.

    header = magic, version (2), length (4), content
    record = payload length (4), payload: the envelope's canonical bytes
    seal   = 0 (4), count (8), digest of the last record (32), blake3 of all bytes before it (32)

Numbers are big-endian. A record is never empty, so a length of zero starts the seal. The content of
the header is up to the format: a tape file, or a segment of an archive.
"""

from __future__ import annotations

import struct

from blake3 import blake3

from streams.codec import ENVELOPE_BYTES_MAX

LENGTH = struct.Struct(">I")
COUNT = struct.Struct(">Q")
SEAL_BYTES = LENGTH.size + COUNT.size + 32 + 32


def encode_file_header(magic: bytes, version: int, header: bytes) -> bytes:
    return magic + version.to_bytes(2, "big") + LENGTH.pack(len(header)) + header


def encode_record(payload: bytes) -> bytes:
    """A record, preceded by its length."""
    assert 0 < len(payload) <= ENVELOPE_BYTES_MAX
    return LENGTH.pack(len(payload)) + payload


def encode_seal(count: int, last_digest: bytes, before: blake3) -> bytes:
    """The last bytes; `before` has hashed all bytes before the seal."""
    head = LENGTH.pack(0) + COUNT.pack(count) + last_digest
    hasher = before.copy()
    hasher.update(head)
    return head + bytes(hasher.digest())
