"""The current token rate of a learner, by its own clock, and the time that a run has left. Pure.

`seconds_left` says how long a run with an end will go on, at the rates of its recent past.
"""

from __future__ import annotations

import math
from collections import deque

from decodiloco.config.rate_schedule import progress
from decodiloco.config.settings import EndConfig
from decodiloco.config.times import RATE_WINDOW_SECONDS
from streams.events import RunClosed


class TokenRate:
    """Tokens a second over the last RATE_WINDOW_SECONDS, or the last step if that is longer."""

    def __init__(self) -> None:
        self._changes: deque[tuple[float, int]] = deque()

    def measure(self, now_seconds: float, tokens: int) -> float:
        """Takes the tokens trained so far. The rate falls to 0 when the training loop hangs."""
        changes = self._changes
        if not changes or tokens != changes[-1][1]:
            changes.append((now_seconds, tokens))
        while len(changes) > 2 and now_seconds - changes[0][0] > RATE_WINDOW_SECONDS:
            changes.popleft()
        (first_seconds, first_tokens), last_seconds = changes[0], changes[-1][0]
        if last_seconds <= first_seconds:
            return 0.0
        gap_seconds = (last_seconds - first_seconds) / (len(changes) - 1)
        if now_seconds - last_seconds > max(RATE_WINDOW_SECONDS, 3 * gap_seconds):
            return 0.0
        end_seconds = max(last_seconds, now_seconds - gap_seconds)
        return (tokens - first_tokens) / (end_seconds - first_seconds)


def shown_progress(
    end: EndConfig, merges: int, tokens: int, closed: RunClosed | None
) -> float | None:
    """How much of a run is done, from 0 to 1; None while it has no end.

    An end in tokens is an estimate, which a run that was not stopped early may just miss.
    """
    done = progress(end, merges, tokens)
    is_whole = closed is not None and (done is None or closed.reason != "asked")
    return 1.0 if is_whole else done


def whole_percent(fraction: float) -> int:
    """Rounded down, so that 100 means all."""
    return math.floor(100 * fraction + 1e-9)


def seconds_left(
    end: EndConfig, done: tuple[int, int], per_second: tuple[float, float]
) -> float | None:
    """The time to the nearer end, without the closing pass, which is not paced.

    `done` and `per_second` are merges and tokens. None without an end, or while nothing advances.
    """
    ends = zip((end.steps, end.tokens), done, per_second, strict=True)
    seconds = [max(0, last - count) / rate for last, count, rate in ends if last and rate > 0]
    return min(seconds, default=None)
