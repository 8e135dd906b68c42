"""The feed of a live run. Heartbeats and probes come from the reader of `decodiloco status`."""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace

from decodiloco.config.times import STATUS_SLOW_STORE_SECONDS, listen_seconds
from decodiloco.monitor.status.reader import StatusReader, open_reader
from decodiloco.monitor.status.report import NO_PROBES, StatusReport, status_report
from decodiloco.monitor.status.run_view import RunView
from replay.tape.source import TapeSource
from replay.times import PAGE_PROBE_SECONDS
from streams.envelope import Envelope
from streams.errors import ServerUnreachable

CACHED_EVENTS_MAX = 10_000


class LiveFeed:
    """A `Feed`. It caches records, so that most moves of a slider do not reach the run's server."""

    def __init__(self, reader: StatusReader, run: str) -> None:
        self.notice = ""
        self._reader = reader
        self._tape = reader.connection.tape(run)
        self._probes = NO_PROBES
        self._cache: OrderedDict[int, Envelope] = OrderedDict()
        self._probing: asyncio.Task[None] | None = None

    async def last(self) -> int:
        if not self._reader.connection.is_healthy():
            raise ServerUnreachable(f"no server answers at {self._reader.connection.address}")
        return await self._tape.last()

    async def read(self, after: int, last: int) -> list[Envelope]:
        """The records at positions `after + 1` to `last`, from the cache as far as it has them."""
        records: list[Envelope] = []
        while after < last and after + 1 in self._cache:
            after += 1
            records.append(self._cache[after])
        await self._reader.read_range(after, last, records.append)
        self._cache.update((record.position, record) for record in records)
        while len(self._cache) > CACHED_EVENTS_MAX:
            self._cache.popitem(last=False)
        return records

    async def status(self, view: RunView) -> StatusReport:
        """The live run's status, from the tape's `view`, heartbeats, and probes of its servers.

        The first call starts a task that repeats the probes, and waits long enough to hear
        everybody.
        """
        if self._probing is None:
            self._probes = await self._reader.probe()
            self._probing = asyncio.create_task(self._probe_again())
        elif self._probing.done():
            self._probing.result()  # raises the error that ended the task
        monitor = self._reader.monitor
        await asyncio.sleep(listen_seconds(view.state.config.times) - monitor.listened_seconds())
        return status_report(view, monitor.recent(), time.time(), self._probes)

    async def aclose(self) -> None:
        if self._probing is not None:
            self._probing.cancel()
            await asyncio.gather(self._probing, return_exceptions=True)

    async def _probe_again(self) -> None:
        while True:
            await asyncio.sleep(PAGE_PROBE_SECONDS)
            self._probes = await self._reader.probe()


@asynccontextmanager
async def open_live_feed(source: TapeSource) -> AsyncIterator[LiveFeed]:
    """Connects to a live run. Raises ServerUnreachable, PermissionDenied or StreamMissing."""
    assert source.address is not None
    store = source.stores.requested or source.stores.configured
    # With `recorded_folder`, the error of an outage would advise reading the tape file. The
    # dashboard does that by itself.
    address = replace(source.address, store=store, recorded_folder=None)
    async with (
        open_reader(address, STATUS_SLOW_STORE_SECONDS) as reader,
        aclosing(LiveFeed(reader, source.run)) as feed,
    ):
        yield feed
