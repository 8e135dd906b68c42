"""Checks the hash chain of a tape, record by record, for every kind of tape.

`LastKnownRecord` detects a stream that was truncated, recreated or altered since it was read. A
record's digest covers all records before it. So it is enough to check that the last known record is
still in the stream, and that each next record follows it.
"""

from __future__ import annotations

from streams.envelope import Envelope, genesis_digest
from streams.errors import ChainBroken
from streams.value import Value

RECOVERY_HINT = "nothing is written to it; stop the run's processes and use `decodiloco restore`"


class Chain(Value):
    """Position and digest of the last record that was checked."""

    run: str
    position: int = 0
    digest: bytes = b""

    def extend(self, envelope: Envelope) -> Chain:
        """The chain with one more record. Raises ChainBroken if the record does not follow."""
        check_follows(envelope, self.position, self.tip)
        return Chain(self.run, envelope.position, envelope.digest)

    @property
    def tip(self) -> bytes:
        """The value that the next record must carry as `previous`."""
        return self.digest if self.position else genesis_digest(self.run)


def check_follows(envelope: Envelope, position: int, tip: bytes) -> None:
    """Raises ChainBroken unless the record follows the one at `position` with digest `tip`.

    For the first record of a tape, `tip` is `genesis_digest(run)`.
    """
    if envelope.position != position + 1:
        raise ChainBroken(position + 1, f"found a record numbered {envelope.position}")
    if envelope.previous != tip:
        raise ChainBroken(envelope.position, "`previous` is not the digest of the record before")


class LastKnownRecord:
    """Position and digest of the last record that was read; the digest is empty while unknown."""

    def __init__(self, run: str, stream: str, position: int, digest: bytes = b"") -> None:
        self.position = position
        self._stream = stream
        self._digest = digest if position else genesis_digest(run)

    def advance(self, record: Envelope) -> Envelope:
        """Makes `record` the last known one, and returns it.

        Raises ChainBroken if it directly follows the last known record but names another digest
        as its predecessor. A reader with a filter skips records, so a gap is no error.
        """
        follows = record.position == self.position + 1
        if follows and self._digest and record.previous != self._digest:
            raise altered_error(self._stream, self.position, self._digest, record.previous)
        self.position = record.position
        self._digest = record.digest
        return record

    def compare(self, found: Envelope) -> None:
        """Checks the record that is now at the known position. Raises ChainBroken if it differs."""
        self._digest = self._digest or found.digest
        if found.digest != self._digest:
            raise altered_error(self._stream, self.position, self._digest, found.digest)


def altered_error(stream: str, position: int, expected: bytes, found: bytes) -> ChainBroken:
    """Another record is at the position of one that was read."""
    return ChainBroken(
        position,
        f"{stream} was recreated or altered: expected the record {expected.hex()[:16]} there, "
        f"found {found.hex()[:16]}; {RECOVERY_HINT}",
    )


def truncated_error(stream: str, position: int, last: int) -> ChainBroken:
    """A record that was read is gone: the stream was truncated, purged or recreated."""
    return ChainBroken(
        position,
        f"{stream} has lost acknowledged records: expected one there, found none (its last is "
        f"{last}); {RECOVERY_HINT}",
    )
