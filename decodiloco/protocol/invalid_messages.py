"""Counts the messages that admission finds invalid, and records the counts now and then.

They are not recorded one by one, so that a faulty sender cannot flood the tape.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from decodiloco.protocol.admission import InvalidMessage
from decodiloco.protocol.draft_events import EventDraft, from_invalid_messages
from streams.inbox import InboxMessage

# For further invalid messages on one inbox subject; then: one event records their count.
INVALID_MESSAGES_SECONDS = 10.0
SUBJECTS_MAX = 1000  # senders choose their subjects, so the counts need a limit


@dataclass(slots=True)
class _SubjectCount:
    """The invalid messages on one subject since the last event that recorded them."""

    message: InboxMessage  # the newest: the event takes its source and moves the inbox cursor
    reason: str
    count: int = 1
    recorded_at: float = float("-inf")


class InvalidMessageCounter:
    """Counts invalid messages, for at most one event per subject every ten seconds.

    Beyond SUBJECTS_MAX subjects, the rest share one count per inbox.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._counts: dict[str, _SubjectCount] = {}

    def add(self, message: InboxMessage, verdict: InvalidMessage) -> None:
        """Counts an invalid message, unless it was counted before."""
        subject = verdict.subject
        if subject not in self._counts and len(self._counts) >= SUBJECTS_MAX:
            # Subjects are in.RUN.REGION.SENDER, so this replaces the sender.
            subject = ".".join([*subject.split(".")[:3], "*"])
        known = self._counts.get(subject)
        if known is None:
            self._counts[subject] = _SubjectCount(message, verdict.reason)
        elif not _is_counted(message, known.message):
            known.message = message
            known.reason = verdict.reason
            known.count += 1

    def due_drafts(self, limit: int) -> list[EventDraft]:
        """Drafts for at most `limit` subjects that are due; resets their counts."""
        now = self._clock()
        drafts: list[EventDraft] = []
        for subject in sorted(self._counts):
            if len(drafts) == limit:
                break
            tally = self._counts[subject]
            if tally.count and now - tally.recorded_at >= INVALID_MESSAGES_SECONDS:
                drafts.append(
                    from_invalid_messages(tally.message, tally.reason, tally.count, subject)
                )
                tally.count = 0
                tally.recorded_at = now
        return drafts


def _is_counted(message: InboxMessage, newest_counted: InboxMessage) -> bool:
    """Whether a message is in the same inbox as the newest counted one, and not after it."""
    source, previous = message.source, newest_counted.source
    return source.life == previous.life and source.sequence <= previous.sequence
