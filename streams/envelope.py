"""The envelope of an event on the tape: position, parent digest, writer and time."""

from __future__ import annotations

from operator import attrgetter

from blake3 import blake3

from streams.events import Event
from streams.value import Value

POSITION_MAX = 2**53


class Source(Value):
    """Where an event came from: the inbox (its region), the inbox's id, and the sequence in it."""

    inbox: str
    life: str
    sequence: int


class Envelope(Value):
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
    digest: bytes = b""  # follows from the other fields, so it is not compared

    def __eq__(self, other: object) -> bool:
        return type(other) is Envelope and _content(self) == _content(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return self.position


_content = attrgetter("position", "previous", "fence", "writer", "source", "time_seconds", "event")


def genesis_digest(run: str) -> bytes:
    """The value of `previous` in the first record of a run."""
    return blake3(b"decodiloco tape 1 " + run.encode()).digest()
