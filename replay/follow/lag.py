"""Measures how far a follower is behind the end of the tape, in events and seconds. Pure."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

SAMPLES_MAX = 3600
"""Samples to keep; while the buffer is full, newer ones are dropped."""


@dataclass(slots=True)
class Lag:
    """Samples of the tape's last position, with the follower's own time of each."""

    end: int = 0
    _samples: deque[tuple[int, float]] = field(default_factory=deque)

    def record_end(self, end: int, now_seconds: float) -> None:
        if end > self.end:
            self.end = end
            if len(self._samples) < SAMPLES_MAX:
                self._samples.append((end, now_seconds))

    def behind(self, position: int, now_seconds: float) -> tuple[int, float]:
        """The number of events after `position`, and the seconds since the first was seen."""
        while self._samples and self._samples[0][0] <= position:
            self._samples.popleft()
        if position >= self.end:
            return 0, 0.0
        since_seconds = self._samples[0][1] if self._samples else now_seconds
        return self.end - position, max(0.0, now_seconds - since_seconds)
