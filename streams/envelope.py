"""The envelope of an event on the tape: position, parent digest, writer and time."""

from __future__ import annotations

from dataclasses import dataclass, field

from blake3 import blake3

from streams.events import Event

POSITION_MAX = 2**53


@dataclass(frozen=True)
class Source:
    """Where an event came from: the inbox (its region), the inbox's id, and the sequence in it."""

    inbox: str
    life: str
    sequence: int


@dataclass(frozen=True)
class Envelope:
    """One record of the tape.

    `previous` is the digest of the record before, and `digest` that of this one (blake3 over its
    canonical bytes). `time_seconds` is Unix time, for display only: no decision depends on it.
    """

    position: int
    previous: bytes
    fence: int
    writer: str
    source: Source | None
    time_seconds: float
    event: Event
    digest: bytes = field(default=b"", compare=False, repr=False)


def genesis_digest(run: str) -> bytes:
    """The value of `previous` in the first record of a run."""
    return blake3(b"decodiloco tape 1 " + run.encode()).digest()
