"""How much a run stores and how fast that grows, from the sizes on its tape. Pure."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from decodiloco.config.times import GROWTH_WINDOW_SECONDS, RATE_WINDOW_SECONDS
from streams import events
from streams.envelope import Envelope

DAY = 86400  # seconds


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """A disk, or a server's limit. `holds` is `store` or `log`."""

    holds: str
    where: str
    used_bytes: int
    free_bytes: int


@dataclass(slots=True)
class GrowthMeter:
    """`blob_bytes` are those that the applied events name, minus those that were deleted."""

    blob_bytes: int = 0
    _position: int = 0
    _samples: deque[tuple[float, int, int]] = field(default_factory=deque)

    def apply(self, envelope: Envelope) -> None:
        """Count the next event."""
        self.blob_bytes += _added_bytes(envelope.event)
        self._position, now = envelope.position, envelope.time_seconds
        if isinstance(envelope.event, events.RoundOpened):  # the wait for learners is no growth
            if not self._samples or now - self._samples[-1][0] >= RATE_WINDOW_SECONDS:
                self._samples.append((now, self.blob_bytes, self._position))
            while now - self._samples[0][0] > GROWTH_WINDOW_SECONDS:
                self._samples.popleft()

    def per_day(self, now_seconds: float) -> tuple[float, float] | None:
        """Blob bytes and events a day at the rate of the last hour; None if it is too early."""
        if not self._samples or now_seconds - self._samples[0][0] < RATE_WINDOW_SECONDS:
            return None
        for seconds, blob_bytes, position in self._samples:
            if RATE_WINDOW_SECONDS <= now_seconds - seconds <= GROWTH_WINDOW_SECONDS:
                days = (now_seconds - seconds) / DAY
                added_bytes = max(0, self.blob_bytes - blob_bytes)
                return added_bytes / days, (self._position - position) / days
        return 0.0, 0.0


def _added_bytes(event: events.Event) -> int:
    match event:
        case events.CheckpointStored():
            return event.manifest.bytes + sum(part.bytes for part in event.parts)
        case events.DeltaOffered() | events.SnapshotStored():
            return event.manifest.bytes
        case events.FragmentMerged():
            return event.parameters.bytes + event.momentum.bytes + event.report.bytes
        case events.RunOpened():
            return event.opening.bytes
        case events.StoreSwept():
            return -event.bytes
        case _:
            return 0
