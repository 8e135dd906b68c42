"""A store whose calls end in time even if the server or the mount behind it hangs."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

from decodiloco.config.times import STATUS_CHECK_SECONDS
from decodiloco.errors import (
    StoreUnreachable,
)
from decodiloco.process.threads import DaemonExecutor, wait_until_done
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore, hide_credentials, progress_of

THREADS = 8
TICK = 0.05  # seconds


class TimedStore:
    """Has the methods of a BlobStore, and raises StoreUnreachable for one that is silent.

    The first call opens the store. Time in which this process computes does not count: an S3
    client spends most of its first request on loading itself.
    """

    def __init__(self, url: str, endpoint: str | None, wait_seconds: float) -> None:
        self.url = hide_credentials(url)
        self.wait_seconds = wait_seconds
        self._endpoint = endpoint if url.startswith("s3://") else None
        # Retries end before the wait does, so that a failing store is reported with its error.
        self._open = partial(open_store, url, endpoint, wait_seconds / 3)
        self._store: BlobStore | None = None
        self._threads = DaemonExecutor(THREADS, "status-store")

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return partial(self._call, name)

    def close(self) -> None:
        """Closes the store, without waiting for calls that hang."""
        if self._store is not None:
            wait_until_done(self._threads.submit(self._store.close), TICK)
        self._threads.shutdown()

    def _call(self, name: str, *args: Any, **kwargs: Any) -> Any:
        if self._store is None:
            if self._endpoint:
                self._in_time(partial(self._ping, self._endpoint))
            self._store = self._open()
        call = partial(getattr(self._store, name), *args, **kwargs)

        def call_twice() -> Any:  # on a busy machine, the client times out while it loads
            with suppress(StoreUnreachable):
                return call()
            return call()

        return self._in_time(call_twice)

    def _ping(self, endpoint: str) -> None:
        """Notices a dead or silent server without loading the S3 client. Any answer will do."""
        try:
            parts = urlsplit(endpoint)
            is_proxied = parts.scheme in getproxies() and not proxy_bypass(parts.netloc)
            connect = {"http": HTTPConnection, "https": HTTPSConnection}.get(parts.scheme)
            if connect is None or is_proxied or not parts.hostname or "@" in endpoint:
                return
            with closing(connect(parts.netloc, timeout=self.wait_seconds)) as connection:
                connection.request("HEAD", "/")
                connection.getresponse()
        except ConnectionRefusedError:
            raise StoreUnreachable(f"{self.url} at {parts.netloc} refuses connections") from None
        except TimeoutError:
            raise self._silence() from None
        except (OSError, HTTPException, ValueError):
            return  # the S3 client has the better message

    def _in_time(self, call: Callable[[], Any]) -> Any:
        future = self._threads.submit(call)
        deadline = time.monotonic() + max(self.wait_seconds, STATUS_CHECK_SECONDS)
        idle_seconds, cpu_seconds = 0.0, time.process_time()
        while not wait_until_done(future, TICK):
            before, cpu_seconds = cpu_seconds, time.process_time()
            idle_seconds += TICK if cpu_seconds - before < TICK / 10 else 0.0
            is_late = idle_seconds + TICK / 2 >= self.wait_seconds or time.monotonic() > deadline
            if is_late and not self._is_moving():
                future.cancel()
                raise self._silence()
        return future.result()

    def _is_moving(self) -> bool:
        progress = progress_of(self._store)
        silent_seconds = progress.silent_seconds() if progress else None
        return silent_seconds is not None and silent_seconds < self.wait_seconds

    def _silence(self) -> StoreUnreachable:
        return StoreUnreachable(
            f"{self.url} was silent for {self.wait_seconds:g} s; if it is only slow, raise --wait"
        )
