"""Port for the inbox of a region, to which learners and others send messages.

A message may arrive twice or be invalid; the syncer's admission decides which become events.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Protocol

from streams.envelope import Source
from streams.events import LearnerMessage
from streams.value import Value


class InboxMessage(Value):
    """A message as stored in an inbox: source, sender and kind from its subject, raw bytes."""

    source: Source
    sender: str
    kind: str
    payload: bytes


class Inbox(Protocol):
    """The inbox of one region of a run."""

    run: str
    region: str

    async def inbox_id(self) -> str:
        """A random id that is set when the stream is created, so a recreated stream has another."""
        ...

    async def send(self, message: LearnerMessage) -> int:
        """Stores a message durably; returns its sequence.

        Raises TransientError if it may be lost.
        """
        ...

    def follow(self, after: int) -> AsyncGenerator[InboxMessage]:
        """Yields messages after a sequence as they arrive, without end, in order, without a gap."""
        ...
