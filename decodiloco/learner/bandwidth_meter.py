"""Measures latency and bandwidth in one direction of the connection to the store.

A blob occupies the connection from one latency after its first request. Transfers that overlap
split the time equally, so that bytes over seconds is the bandwidth however many run at once.
Compression, the disk and waiting for a thread do not count.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from statistics import median
from threading import Lock
from typing import Any

from decodiloco.store.blobs import BlobStore, Part

# The latency is the median of this many tiny requests: the fewest that can outvote an outlier.
PROBES = 3
# A probe pauses transfers, so none is made while requests take less than this fraction of the time
# between two rounds. The connection then keeps up, whatever its latency.
PROBE_PACE_FRACTION = 0.5
# The latency is probed again when the time of requests changes by this factor. A smaller change
# cannot be mistaken for low bandwidth; see `bandwidth.BYTES_FRACTION_MIN`.
PROBE_DRIFT = 1.5
# It is also probed again after this many blobs, so that one wrong measurement does not last.
PROBE_BLOBS_MAX = 64
# At least this fraction of a request's time counts for its bytes. Otherwise a request that the
# latency explains entirely would give no bandwidth at all.
BUSY_MIN = 0.01


@dataclass(slots=True, eq=False)
class _Usage:
    """One request's use of the connection: when it begins, and its part of the time so far."""

    begins_seconds: float
    seconds: float = 0.0


class BandwidthMeter:
    """The meter of one direction, for any thread. `latency_seconds` is 0 before a probe."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.latency_seconds = 0.0
        self._clock = clock
        self._lock = Lock()
        self._usages: list[_Usage] = []  # the requests under way
        self._changed_seconds = 0.0  # up to when the time is divided among them
        self._durations: deque[float] = deque(maxlen=PROBES)  # of the last blobs' first requests
        self._probed_seconds = 0.0  # `request_seconds` at the last probe
        self._blobs = 0  # since then

    @property
    def request_seconds(self) -> float:
        """The usual time of a blob's first request, with its bytes."""
        with self._lock:
            return median(self._durations or (0.0,))

    @contextmanager
    def transfer(self, is_first: bool) -> Iterator[_Usage]:
        """Times one request.

        Only a blob's first request has the latency subtracted. Further ones count in full, since
        more compression would save them.
        """
        with self._lock:
            began_seconds = self._advance()
            usage = _Usage(began_seconds + is_first * self.latency_seconds)
            self._usages.append(usage)
        try:
            yield usage
        finally:
            with self._lock:
                seconds = self._advance() - began_seconds
                self._usages.remove(usage)
        usage.seconds = max(usage.seconds, BUSY_MIN * seconds)
        if is_first:
            with self._lock:
                self._durations.append(seconds)
                self._blobs += 1

    def begins_probe(self, pace_seconds: float) -> bool:
        """Whether to probe now: if requests are long, and have changed since the last probe."""
        seconds = self.request_seconds
        before = self._probed_seconds
        if seconds <= PROBE_PACE_FRACTION * pace_seconds:
            # An earlier probe may be out of date: no latency is longer than a whole request.
            self.latency_seconds = min(self.latency_seconds, seconds)
            self._probed_seconds = 0.0
            return False
        is_steady = before / PROBE_DRIFT < seconds < before * PROBE_DRIFT
        if is_steady and self._blobs < PROBE_BLOBS_MAX:
            return False
        self._probed_seconds = seconds
        self._blobs = 0
        return True

    def probe(self, store: BlobStore, keys: Sequence[str], is_up: bool) -> None:
        """Measures the latency, by puts of one byte if `is_up` and else by reads of it.

        A store takes longer to write than to read. No transfer may be under way, or the requests
        would queue behind its bytes.
        """
        if not is_up:
            store.put(keys[0], [b"0"])
        times = [self._clock()]
        for index in range(PROBES):
            if is_up:
                store.put(keys[index], [b"0"])
            else:
                store.read(keys[0], 0, 1, bypass_cache=True)
            times.append(self._clock())
        self.latency_seconds = median(end - begin for begin, end in pairwise(times))

    def _advance(self) -> float:
        """Divides the time since the last call among the running transfers; returns the time."""
        before = self._changed_seconds
        now = self._clock()
        begins = (usage.begins_seconds for usage in self._usages)
        borders = sorted([before, now, *(begin for begin in begins if before < begin < now)])
        for begin, end in pairwise(borders):
            sharing = [usage for usage in self._usages if usage.begins_seconds <= begin]
            for usage in sharing:
                usage.seconds += (end - begin) / len(sharing)
        self._changed_seconds = now
        return now


class MeteredStore:
    """The store as one attempt of a job sees it; `seconds` is that attempt's transfer time."""

    def __init__(
        self, store: BlobStore, meter: BandwidthMeter, on_read: Callable[[], None]
    ) -> None:
        self.seconds = 0.0
        self._store = store
        self._meter = meter
        self._on_read = on_read

    def put(self, key: str, parts: Sequence[Part]) -> None:
        with self._meter.transfer(is_first=True) as usage:
            self._store.put(key, parts)
        self.seconds += usage.seconds

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        with self._meter.transfer(is_first=not start) as usage:
            part = self._store.read(key, start, stop, bypass_cache)
        self.seconds += usage.seconds
        self._on_read()
        return part

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)
