"""The current token rate of a learner, by its own clock. Pure."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from decodiloco.config.times import RATE_WINDOW_SECONDS


class _Change(NamedTuple):
    """A new count of tokens, and when it was first seen."""

    seconds: float
    tokens: int


class TokenRate:
    """Tokens a second over the last RATE_WINDOW_SECONDS, or the last step if that is longer."""

    def __init__(self) -> None:
        self._changes: deque[_Change] = deque()

    def measure(self, now_seconds: float, tokens: int) -> float:
        """Takes the tokens trained so far, and returns their rate; 0 once the training hangs."""
        changes = self._changes
        if not changes or tokens != changes[-1].tokens:
            changes.append(_Change(now_seconds, tokens))
        while len(changes) > 2 and now_seconds - changes[0].seconds > RATE_WINDOW_SECONDS:
            changes.popleft()
        first = changes[0]
        last = changes[-1]
        if last.seconds <= first.seconds:
            return 0.0
        gap_seconds = (last.seconds - first.seconds) / (len(changes) - 1)
        if now_seconds - last.seconds > max(RATE_WINDOW_SECONDS, 3 * gap_seconds):
            return 0.0
        # The time since the last change counts only as far as it exceeds the usual gap.
        end_seconds = max(last.seconds, now_seconds - gap_seconds)
        return (tokens - first.tokens) / (end_seconds - first.seconds)
