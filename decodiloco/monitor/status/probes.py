"""Looks at a run's disks and store for `status`, `doctor` and the exporter.

`DiskProbe` measures the disks below a store and a NATS server. NATS tells its clients nothing of
them.

`TimedStore` is a store whose calls end in time even if the server or the mount behind it hangs.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any
from urllib.parse import unquote, urlsplit
from urllib.request import ProxyHandler, build_opener, getproxies, proxy_bypass

from decodiloco.config.times import DISK_PROBE_SECONDS, STATUS_CHECK_SECONDS
from decodiloco.connect.run_connection import RunAddress
from decodiloco.errors import (
    StoreUnreachable,
)
from decodiloco.health.growth import DiskSpace
from decodiloco.process.daemon_executor import DaemonExecutor, wait_until_done
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore, hide_credentials, progress_of
from streams.address import strip_credentials
from streams.errors import TransientError, UsageError

ANSWER_BYTES_MAX = 1024 * 1024

THREADS = 8
TICK = 0.05  # seconds


class DiskProbe:
    """The folder of a file:// store, the NATS folder of a run folder, and the given NATS disks."""

    def __init__(self, address: RunAddress, store: str, nats_disks: Sequence[str] = ()) -> None:
        self._places = [("log", where) for where in nats_disks]
        if address.nats_folder and not nats_disks:
            self._places.append(("log", str(address.nats_folder)))
        if store.startswith("file://"):
            self._places.append(("store", unquote(store.removeprefix("file://"))))
        self._threads = DaemonExecutor(len(self._places), "disk")
        self._calls: dict[tuple[str, str], Future[DiskSpace]] = {}

    async def measure(
        self, seconds_max: float, on_unknown: Callable[[str, str], None]
    ) -> list[DiskSpace]:
        """The disks that answer in time. `on_unknown` gets each other one and the reason."""
        calls, clock = self._calls, asyncio.get_running_loop().time
        for place in self._places:
            if place not in calls or calls[place].done():  # a mount that hangs holds one thread
                calls[place] = self._threads.submit(measure_disk, *place)
        deadline = clock() + seconds_max
        for call in calls.values():
            await asyncio.to_thread(wait_until_done, call, max(0.0, deadline - clock()))
        found = []
        for (_, where), call in calls.items():
            try:
                found.append(call.result(0))
            except (TransientError, TimeoutError) as error:
                on_unknown(where, str(error) or f"no answer in {seconds_max:g} s")
        return found

    def close(self) -> None:
        self._threads.shutdown()


def check_nats_disk(where: str) -> None:
    """Raises UsageError unless this can be a folder or a monitoring port."""
    if "://" in where and (not where.startswith(("http://", "https://")) or "@" in where):
        raise UsageError(
            f"--nats-disk {strip_credentials(where)}: give the server's data folder, or its "
            "monitoring port as http://HOST:8222"
        )


def measure_disk(holds: str, where: str) -> DiskSpace:
    """The file system of a folder, or the storage limit at a monitoring port.

    Raises TransientError.
    """
    try:
        if "://" not in where:
            usage = shutil.disk_usage(where)
            return DiskSpace(holds, where, usage.used, usage.free)
        url = f"{where.rstrip('/')}/jsz"
        with build_opener(ProxyHandler({})).open(url, timeout=DISK_PROBE_SECONDS) as answer:
            info = json.loads(answer.read(ANSWER_BYTES_MAX))
        used, limit = int(info["storage"]), int(info["config"]["max_storage"])
        return DiskSpace(holds, where, used, max(0, limit - used))
    except OSError as error:
        raise TransientError(str(error)) from None
    except HTTPException, ValueError, LookupError, TypeError, OverflowError:
        raise TransientError("it is not the monitoring port of NATS with JetStream") from None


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
        except OSError, HTTPException, ValueError:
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
