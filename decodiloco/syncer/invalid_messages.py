"""Counts invalid inbox messages; records at most one event per subject every ten seconds."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from decodiloco.config.times import INVALID_MESSAGES_SECONDS
from decodiloco.syncer import draft_events
from decodiloco.syncer.admission import InvalidMessage
from decodiloco.syncer.batches import EventDraft
from streams.inbox import InboxMessage

SUBJECTS_MAX = 1000


@dataclass(slots=True)
class _SubjectCount:
    message: InboxMessage
    reason: str
    count: int = 1
    recorded_at: float = float("-inf")


class InvalidMessageCounter:
    """Counts per subject. Beyond SUBJECTS_MAX subjects, the rest share one count per inbox."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._counts: dict[str, _SubjectCount] = {}

    def add(self, message: InboxMessage, verdict: InvalidMessage) -> None:
        """Counts an invalid message, unless it was counted before."""
        subject = verdict.subject
        if subject not in self._counts and len(self._counts) >= SUBJECTS_MAX:
            subject = ".".join([*subject.split(".")[:3], "*"])
        known = self._counts.get(subject)
        if known is None:
            self._counts[subject] = _SubjectCount(message, verdict.reason)
        elif not _is_not_newer(message, known.message):
            known.message, known.reason = message, verdict.reason
            known.count += 1

    def due_drafts(self, limit: int) -> list[EventDraft]:
        """Drafts for at most `limit` subjects that are due; resets their counts."""
        now = self._clock()
        drafts: list[EventDraft] = []
        for subject in sorted(self._counts):
            count = self._counts[subject]
            if len(drafts) == limit:
                break
            if count.count and now - count.recorded_at >= INVALID_MESSAGES_SECONDS:
                drafts.append(
                    draft_events.from_invalid_messages(
                        count.message, count.reason, count.count, subject
                    )
                )
                count.count, count.recorded_at = 0, now
        return drafts


def _is_not_newer(message: InboxMessage, other: InboxMessage) -> bool:
    source, previous = message.source, other.source
    return source.life == previous.life and source.sequence <= previous.sequence
