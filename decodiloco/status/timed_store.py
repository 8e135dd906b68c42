"""A store whose calls end in time even if the server or the mount behind it hangs."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any

from decodiloco.config.times import STATUS_CHECK_SECONDS
from decodiloco.errors import StoreUnreachable
from decodiloco.process.threads import DaemonExecutor, wait_until_done
from decodiloco.store.blobs import BlobStore

THREADS = 8
TICK = 0.05  # seconds


class TimedStore:
    """Has the methods of its store, and raises StoreUnreachable for one that takes too long.

    Time in which this process computes does not count: an S3 client spends most of its first
    request on loading itself.
    """

    def __init__(self, store: BlobStore, wait_seconds: float) -> None:
        self.wait_seconds = wait_seconds
        self._store = store
        self._threads = DaemonExecutor(THREADS, "status-store")

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._store, name)
        return partial(self._call, found) if callable(found) else found

    def close(self) -> None:
        """Closes the store, without waiting for calls that hang."""
        wait_until_done(self._threads.submit(self._store.close), TICK)
        self._threads.shutdown()

    def _call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        future = self._threads.submit(method, *args, **kwargs)
        deadline = time.monotonic() + max(self.wait_seconds, STATUS_CHECK_SECONDS)
        idle_seconds, cpu_seconds = 0.0, time.process_time()
        while not wait_until_done(future, TICK):
            before, cpu_seconds = cpu_seconds, time.process_time()
            idle_seconds += TICK if cpu_seconds - before < TICK / 10 else 0.0
            if idle_seconds + TICK / 2 >= self.wait_seconds or time.monotonic() > deadline:
                future.cancel()
                raise StoreUnreachable(
                    f"{self._store.url} was silent for {self.wait_seconds:g} s; if it is only "
                    "slow, raise --wait"
                )
        return future.result()
