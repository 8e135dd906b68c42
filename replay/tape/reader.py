"""The interface of tape readers. Each source of a tape has one: file, archive, live run."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from streams.envelope import Envelope


class TapeReader(Protocol):
    """One recorded tape, as it is when it is opened."""

    @property
    def last(self) -> int:
        """The position of the newest record; 0 for an empty tape."""
        ...

    def read_all(self) -> Iterator[Envelope]:
        """All records from the first on, each checked against the chain before it is yielded."""
        ...

    def read(self, after: int) -> Iterator[Envelope]:
        """The records after a position. The caller checks how they are chained to earlier ones."""
        ...

    def read_backwards(self, kind: str, upto: int) -> Iterator[Envelope]:
        """The events of one kind from position `upto` back to the first."""
        ...

    def close(self) -> None: ...
