"""Measures how long transfers occupy one direction of the line to the store.

Transfers that overlap share the time equally, so that bytes over seconds is the rate of the line
however many run at once. Coding, the disk and waiting for a thread do not count.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from threading import Lock
from typing import Any

from decodiloco.store.blobs import BlobStore, Part


class LineMeter:
    """One direction. Any thread may use it."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lock = Lock()
        self._transfers = 0
        self._changed_seconds = 0.0
        self._share_seconds = 0.0  # of a transfer that had been under way all along

    def advance(self, transfers: int) -> float:
        """Notes that transfers begin (1) or end (-1). The result is the clock of shares."""
        with self._lock:
            now = self._clock()
            if self._transfers:
                self._share_seconds += (now - self._changed_seconds) / self._transfers
            self._transfers += transfers
            self._changed_seconds = now
            return self._share_seconds


class MeteredStore:
    """The store as one attempt of a job sees it; `seconds` is that attempt's time on the line."""

    def __init__(self, store: BlobStore, meter: LineMeter, on_read: Callable[[], None]) -> None:
        self.seconds = 0.0
        self._store = store
        self._meter = meter
        self._on_read = on_read

    def put(self, key: str, parts: Sequence[Part]) -> None:
        with self._on_the_line():
            self._store.put(key, parts)

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        with self._on_the_line():
            part = self._store.read(key, start, stop, bypass_cache)
        self._on_read()
        return part

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    @contextmanager
    def _on_the_line(self) -> Iterator[None]:
        begun_seconds = self._meter.advance(1)
        try:
            yield
        finally:
            share_seconds = self._meter.advance(-1) - begun_seconds
            self.seconds += share_seconds
