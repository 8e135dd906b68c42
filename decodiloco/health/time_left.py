"""How long a run with an end will go on, at the rates of its recent past. Pure."""

from __future__ import annotations

from decodiloco.config.settings import EndConfig


def seconds_left(
    end: EndConfig, done: tuple[int, int], per_second: tuple[float, float]
) -> float | None:
    """The time to the nearer end, without the closing pass, which is not paced.

    `done` and `per_second` are merges and tokens. None without an end, or while nothing advances.
    """
    ends = zip((end.steps, end.tokens), done, per_second, strict=True)
    seconds = [max(0, last - count) / rate for last, count, rate in ends if last and rate > 0]
    return min(seconds, default=None)
