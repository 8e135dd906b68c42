"""Checks the hash chain of a tape, record by record, for every kind of tape."""

from __future__ import annotations

from dataclasses import dataclass

from streams.envelope import Envelope, genesis_digest
from streams.errors import ChainBroken


@dataclass(frozen=True, slots=True)
class Chain:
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
