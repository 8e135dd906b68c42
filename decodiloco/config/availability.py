"""How many extra (spot) learners are available at which time.

Both `replay goodput --scavenge` and `decodiloco up --spot` use it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Availability:
    """A repeating step function: `spans` are pairs of a length in seconds and a learner count."""

    spans: tuple[tuple[float, float], ...]

    def repeated_spans(self) -> Iterator[tuple[float, float]]:
        """The spans, repeated forever."""
        assert sum(length for length, _ in self.spans) > 0.0
        while True:
            yield from self.spans

    @property
    def learners_max(self) -> int:
        """The largest learner count, rounded."""
        return max(round(learners) for _, learners in self.spans)

    def presence(self, slot: int) -> Iterator[tuple[float, float]]:
        """Start and end in seconds of each time that slot `slot` (from 0) has a learner.

        The last slot to be filled is emptied first. A slot that is never empty yields (0, inf).
        """
        is_filled = [round(learners) > slot for _, learners in self.spans]
        if all(is_filled):
            yield 0.0, math.inf
        if all(is_filled) or not any(is_filled):
            return
        now, begun = 0.0, None
        for length, learners in self.repeated_spans():
            if round(learners) > slot:
                begun = now if begun is None else begun
            elif begun is not None:
                yield begun, now
                begun = None
            now += length
