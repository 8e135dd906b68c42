"""How much a run stores and how fast that grows, from the sizes on its tape."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from decodiloco.config.times import RATE_WINDOW_SECONDS
from decodiloco.store.keys import stored_names
from streams import events
from streams.envelope import Envelope

# For more events for the growth of store and log; then: older events no longer count.
GROWTH_WINDOW_SECONDS = 3600.0
DAY = 86400  # seconds
BLOB_BYTES_MAX = 2**62  # a sum of false sizes must still fit into msgpack


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """A disk, or a server's limit. `holds` is `store` or `log`."""

    holds: str
    where: str
    used_bytes: int
    free_bytes: int


@dataclass(slots=True)
class GrowthMeter:
    """Measures how fast a run's store and log grow.

    `blob_bytes` are those that the applied events name, minus those that were deleted.
    `checkpoints_kept` and `keep_merges` are the run's retention; 0 keeps all. `end_merges` is the
    number of merges in the whole run; 0 if it is unknown.
    """

    blob_bytes: int = 0
    checkpoints_kept: int = 0
    keep_merges: int = 0
    end_merges: int = 0
    snapshot_merges: int = 0  # a horizon waits for a snapshot
    history_bytes_max: int = 0  # nothing is deleted below it
    _position: int = 0
    _merges: int = 0
    _swept_bytes: int = 0
    _version_bytes: int = 0  # of all merges together
    _kept_events: int = 0  # below the horizon; nearly all are the versions of older states
    _checkpoints: dict[str, list[int]] = field(default_factory=dict)
    _stored_bytes: dict[int, int] = field(default_factory=dict)  # one whole version, by fragment
    # Each is a time, with `blob_bytes` and the tape's position then.
    _samples: deque[tuple[float, int, int]] = field(default_factory=deque)

    def apply(self, envelope: Envelope) -> None:
        """Count the next event."""
        self.blob_bytes = min(BLOB_BYTES_MAX, self.blob_bytes + self._count(envelope.event))
        self._position = envelope.position
        if isinstance(envelope.event, events.RoundOpened):  # the wait for learners is no growth
            self._sample(envelope.time_seconds)

    def _sample(self, now_seconds: float) -> None:
        """Adds a sample if the last one is old enough, and drops those outside the window."""
        if not self._samples or now_seconds - self._sample_seconds(-1) >= RATE_WINDOW_SECONDS:
            self._samples.append((now_seconds, self.blob_bytes, self._position))
        while now_seconds - self._sample_seconds(0) > GROWTH_WINDOW_SECONDS:
            self._samples.popleft()

    def _sample_seconds(self, index: int) -> float:
        seconds, _, _ = self._samples[index]
        return seconds

    def per_day(self, now_seconds: float) -> tuple[float, float] | None:
        """Blob bytes and events a day at the rate of the last hour; None if it is too early."""
        if not self._samples or now_seconds - self._sample_seconds(0) < RATE_WINDOW_SECONDS:
            return None
        for seconds, blob_bytes, position in self._samples:
            if RATE_WINDOW_SECONDS <= now_seconds - seconds <= GROWTH_WINDOW_SECONDS:
                days = (now_seconds - seconds) / DAY
                bytes_per_day = min(
                    (self.blob_bytes - blob_bytes) / days,
                    self._bytes_to_plateau(),
                    self._bytes_to_end(),
                )
                return max(0.0, bytes_per_day), (self._position - position) / days
        return 0.0, 0.0

    def _bytes_to_end(self) -> float:
        """The bytes that the run's remaining merges will add; infinite if its end is unknown."""
        if not (self.end_merges and self._merges):
            return float("inf")
        return (self.blob_bytes + self._swept_bytes) * (self.end_merges / self._merges - 1)

    def _bytes_to_plateau(self) -> float:
        """The bytes until retention stops the store's growth; infinite if it does not.

        With retention the store holds about twice `keep_merges` merges, and older states.
        """
        if not (self.keep_merges and self._merges):
            return float("inf")
        merge_bytes = (self.blob_bytes + self._swept_bytes) / self._merges
        older_bytes = self._kept_events * self._version_bytes / self._merges
        plateau_bytes = (2 * self.keep_merges + self.snapshot_merges) * merge_bytes + older_bytes
        if self._stored_bytes:  # each kept version has a stored one, and about as much in deltas
            plateau_bytes += 2 * self._kept_events * max(self._stored_bytes.values())
        plateau_bytes = max(plateau_bytes, self.history_bytes_max)
        is_failing = self.blob_bytes > 2 * plateau_bytes  # blobs are not being deleted
        return float("inf") if is_failing else plateau_bytes - self.blob_bytes

    def _count(self, event: events.Event) -> int:
        """The bytes that an event adds to the store."""
        match event:
            case events.DeltaOffered() | events.SnapshotStored() | events.BuffersStored():
                return event.manifest.bytes
            case events.FragmentMerged():
                self._merges += 1
                names = stored_names(event.stored == "whole", event.patch is not None)
                blobs = [getattr(event, name) for name in names]
                size_bytes: int = sum(blob.bytes for blob in blobs if blob)
                self._version_bytes += size_bytes
                return size_bytes
            case events.VersionStored():
                blobs = [event.parameters, event.momentum, event.residual]
                size_bytes = sum(blob.bytes for blob in blobs if blob)
                self._stored_bytes[event.fragment] = size_bytes
                return 0 if event.replaces else size_bytes
            case events.HorizonRaised():
                self._kept_events = len(event.kept)
                return 0
            case events.CheckpointStored():
                size_bytes = sum(blob.bytes for blob in (event.manifest, *event.parts))
                if not self.checkpoints_kept:
                    return size_bytes
                kept = self._checkpoints.setdefault(event.learner, [])
                kept.append(size_bytes)
                deleted_bytes = kept.pop(0) if len(kept) > self.checkpoints_kept else 0
                return size_bytes - deleted_bytes
            case events.RunOpened():
                return event.opening.bytes
            case events.StoreSwept():
                self._swept_bytes += event.bytes
                return -event.bytes
            case _:
                return 0
