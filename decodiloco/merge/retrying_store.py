"""Retries reads of blobs that are not in the store yet, or while it does not answer."""

from __future__ import annotations

import threading
from collections.abc import Callable

from decodiloco.config.times import MERGE_FETCH_PAUSE_SECONDS, MERGE_FETCH_PAUSE_SECONDS_MAX
from decodiloco.errors import BlobMissing, StoreUnreachable
from decodiloco.store.tensors import Part, RangeReader


class RetryingStore:
    """Reads ranges for one merge and waits for at most `seconds_max` in total.

    The limit is shared, so many missing blobs delay a merge no longer than one. Once it is used up,
    each read still gets one attempt.
    """

    def __init__(
        self, store: RangeReader, seconds_max: float, sleep: Callable[[float], None]
    ) -> None:
        assert seconds_max >= 0
        self._store = store
        self._left_seconds = seconds_max
        self._sleep = sleep
        self._lock = threading.Lock()

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        """Return `stop - start` bytes, or raise the last BlobMissing or StoreUnreachable."""
        pause_seconds: float = MERGE_FETCH_PAUSE_SECONDS
        while True:
            try:
                return self._store.read(key, start, stop, bypass_cache)
            except (BlobMissing, StoreUnreachable):
                if not self._sleep_within_limit(pause_seconds):
                    raise
            pause_seconds = min(2 * pause_seconds, MERGE_FETCH_PAUSE_SECONDS_MAX)

    def _sleep_within_limit(self, pause_seconds: float) -> bool:
        with self._lock:
            granted_seconds = min(pause_seconds, self._left_seconds)
            self._left_seconds -= granted_seconds
        if granted_seconds <= 0:
            return False
        self._sleep(granted_seconds)
        return True
