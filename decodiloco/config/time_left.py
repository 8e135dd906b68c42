"""How much of a run is done and how long it will go on, as its `end` settings say. Pure."""

from __future__ import annotations

import math

from decodiloco.config.rate_schedule import progress
from decodiloco.config.settings import EndConfig
from streams.events import RunClosed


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
