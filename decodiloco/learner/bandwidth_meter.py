"""Measures one direction of the line to the store: its latency, and how long bytes occupy it.

A blob occupies the line from one latency after its first request. Transfers that overlap share the
time equally, so that bytes over seconds is the rate of the line however many run at once. Coding,
the disk and waiting for a thread do not count.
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

PROBES = 3  # requests without bytes, whose median is the latency
PROBE_PACE_SHARE = 0.5  # with shorter requests the line keeps up, whatever their time is made of
PROBE_DRIFT = 1.5  # a latency that changes by less passes for no rate; see `BYTES_SHARE_MIN`
PROBE_BLOBS_MAX = 64  # between two probes
SHARE_MIN = 0.01  # of a request's time, if the latency explains all of it


@dataclass(slots=True, eq=False)
class _Share:
    begins_seconds: float
    seconds: float = 0.0


class BandwidthMeter:
    """Any thread may use it. `latency_seconds` is 0 until a probe has measured it."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.latency_seconds = 0.0
        self._clock = clock
        self._lock = Lock()
        self._shares: list[_Share] = []
        self._changed_seconds = 0.0
        self._durations: deque[float] = deque(maxlen=PROBES)  # of the last blobs' first requests
        self._probed_seconds = 0.0  # `request_seconds` at the last probe
        self._blobs = 0  # since then

    @property
    def request_seconds(self) -> float:
        """The usual time of a blob's first request, with its bytes."""
        with self._lock:
            return median(self._durations or (0.0,))

    @contextmanager
    def transfer(self, is_first: bool) -> Iterator[_Share]:
        """One request. Further ones for a blob count in full: fewer bits would save them."""
        with self._lock:
            began_seconds = self._advance()
            self._shares.append(share := _Share(began_seconds + is_first * self.latency_seconds))
        try:
            yield share
        finally:
            with self._lock:
                seconds = self._advance() - began_seconds
                self._shares.remove(share)
        share.seconds = max(share.seconds, SHARE_MIN * seconds)
        if is_first:
            with self._lock:
                self._durations.append(seconds)
                self._blobs += 1

    def begins_probe(self, pace_seconds: float) -> bool:
        """Whether to probe now: if requests are long, and have changed since the last probe."""
        seconds, before = self.request_seconds, self._probed_seconds
        if seconds <= PROBE_PACE_SHARE * pace_seconds:
            self.latency_seconds, self._probed_seconds = min(self.latency_seconds, seconds), 0.0
            return False
        if before / PROBE_DRIFT < seconds < before * PROBE_DRIFT and self._blobs < PROBE_BLOBS_MAX:
            return False
        self._probed_seconds, self._blobs = seconds, 0
        return True

    def probe(self, store: BlobStore, keys: Sequence[str], is_up: bool) -> None:
        """Times puts of one byte, or reads of it: a store takes longer to write than to read.

        No transfer may be under way, or the requests would queue behind its bytes.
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
        """Shares out the time since the last call; returns the present."""
        before, now = self._changed_seconds, self._clock()
        begins = (each.begins_seconds for each in self._shares)
        for begin, end in pairwise(sorted([before, now, *(x for x in begins if before < x < now)])):
            sharing = [each for each in self._shares if each.begins_seconds <= begin]
            for each in sharing:
                each.seconds += (end - begin) / len(sharing)
        self._changed_seconds = now
        return now


class MeteredStore:
    """The store as one attempt of a job sees it; `seconds` is that attempt's time on the line."""

    def __init__(
        self, store: BlobStore, meter: BandwidthMeter, on_read: Callable[[], None]
    ) -> None:
        self.seconds = 0.0
        self._store = store
        self._meter = meter
        self._on_read = on_read

    def put(self, key: str, parts: Sequence[Part]) -> None:
        with self._meter.transfer(is_first=True) as share:
            self._store.put(key, parts)
        self.seconds += share.seconds

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        with self._meter.transfer(is_first=not start) as share:
            part = self._store.read(key, start, stop, bypass_cache)
        self.seconds += share.seconds
        self._on_read()
        return part

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)
