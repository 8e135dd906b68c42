"""Measures the disks below a store and a NATS server. NATS tells its clients nothing of them."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from urllib.parse import unquote

from decodiloco.config.times import DISK_PROBE_SECONDS
from decodiloco.connect.run_connection import RunAddress
from decodiloco.health.growth import DiskSpace
from decodiloco.process.threads import DaemonExecutor, wait_until_done
from streams.address import strip_credentials
from streams.errors import AskedWrongly, Trouble

ANSWER_BYTES_MAX = 1024 * 1024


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
            except (Trouble, TimeoutError) as error:
                on_unknown(where, str(error) or f"no answer in {seconds_max:g} s")
        return found

    def close(self) -> None:
        self._threads.shutdown()


def check_nats_disk(where: str) -> None:
    """Raises AskedWrongly unless this can be a folder or a monitoring port."""
    if "://" in where and (not where.startswith(("http://", "https://")) or "@" in where):
        raise AskedWrongly(
            f"--nats-disk {strip_credentials(where)}: give the server's data folder, or its "
            "monitoring port as http://HOST:8222"
        )


def measure_disk(holds: str, where: str) -> DiskSpace:
    """The file system of a folder, or the storage limit at a monitoring port. Raises Trouble."""
    from http.client import HTTPException
    from urllib.request import ProxyHandler, build_opener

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
        raise Trouble(str(error)) from None
    except (HTTPException, ValueError, LookupError, TypeError, OverflowError):
        raise Trouble("it is not the monitoring port of a NATS server with JetStream") from None
