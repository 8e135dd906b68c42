"""Wrappers of inbox and tape that journal what was sent and what was acknowledged.

Each line is a single write system call, so it survives a `kill -9` of the writer.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from streams.envelope import Envelope
from streams.events import LearnerJoined, LearnerMessage, sender_of
from streams.inbox import Inbox
from streams.tape import Appended, AppendOutcome, Tape


class Journal:
    """A JSON Lines file that successive processes of one slot append to."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)

    def note(self, **entry: Any) -> None:
        os.write(self._descriptor, json.dumps(entry).encode() + b"\n")


def entries(path: Path, after_bytes: int = 0) -> Iterator[dict[str, Any]]:
    """Yields the complete lines of a journal from a byte offset."""
    if not path.exists():
        return
    with path.open("rb") as file:
        file.seek(after_bytes)
        lines = file.read().split(b"\n")
    for line in lines[:-1]:
        entry: dict[str, Any] = json.loads(line)
        yield entry


class JournalledInbox:
    """An inbox that journals the identity and sequence of each acknowledged message."""

    def __init__(self, inbox: Inbox, journal: Journal) -> None:
        self._inbox = inbox
        self._journal = journal

    def __getattr__(self, name: str):
        return getattr(self._inbox, name)

    async def send(self, message: LearnerMessage) -> int:
        sequence = await self._inbox.send(message)
        self._journal.note(acknowledged=sequence, **identity_of(message))
        return sequence


class JournalledTape:
    """A tape that journals the digests of attempted and of acknowledged appends."""

    def __init__(self, tape: Tape, journal: Journal) -> None:
        self._tape = tape
        self._journal = journal

    async def append(self, batch: Sequence[Envelope]) -> AppendOutcome:
        records = [(envelope.digest.hex(), envelope.position) for envelope in batch]
        self._journal.note(attempted=records)
        outcome = await self._tape.append(batch)
        if isinstance(outcome, Appended):
            self._journal.note(acknowledged=records)
        return outcome

    def __getattr__(self, name: str):
        return getattr(self._tape, name)


def identity_of(message: LearnerMessage) -> dict[str, Any]:
    """The fields that identify a message across retries."""
    if isinstance(message, LearnerJoined):
        nonce = message.nonce.hex()
        return {
            "kind": message.kind,
            "speaker": message.learner,
            "nonce": nonce,
            "seen": message.seen,
        }
    incarnation = getattr(message, "incarnation", None) or getattr(message, "life", 0)
    return {
        "kind": message.kind,
        "speaker": sender_of(message),
        "life": incarnation,
        "said": message.said,
    }
