"""Gathers what `status` reports: tape, heartbeats, stream sizes, store and disks, all at once.

The full report needs the opening, which is in the store. If the store fails, the report is made
from the end of the tape and the heartbeats.

`HeartbeatMonitor` collects the heartbeats of a run for `status` and the exporter.
"""

from __future__ import annotations

import asyncio
import shlex
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from pathlib import Path
from typing import cast

from decodiloco.config import TimesConfig
from decodiloco.config.times import (
    STATUS_CHECK_SECONDS,
    STATUS_STORE_SECONDS,
    listen_seconds,
    silent_seconds,
)
from decodiloco.connect.backends import Backends
from decodiloco.connect.cache_file import print_note
from decodiloco.connect.run_connection import (
    RunAddress,
    check_reader_key,
    connect_server,
    read_events,
    read_first_event,
    read_run_opening,
)
from decodiloco.connect.tape_check import ComparisonSchedule, check_tape
from decodiloco.errors import (
    BlobCorrupt,
    BlobMissing,
    StoreDenied,
    StoreUnreachable,
    TapeBehind,
    TapeLost,
)
from decodiloco.health.activity import RunActivity
from decodiloco.health.problems import Problem, kind_of_wait
from decodiloco.monitor.status.probes import DiskProbe, TimedStore
from decodiloco.monitor.status.report import StatusReport, partial_report, status_report
from decodiloco.monitor.status.rollback import ForkSource
from decodiloco.monitor.status.snapshot import FoldedTape, StatusSnapshot
from decodiloco.monitor.status.usage import ProbeResults
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.opening import Opening
from streams.address import strip_credentials
from streams.envelope import Envelope
from streams.errors import Failure, StreamMissing, TransientError
from streams.events import RunOpened
from streams.heartbeats import Heartbeat, Heartbeats
from streams.nats.connection import Connection
from streams.nats.stream_sizes import StreamSize, read_stream_sizes
from streams.sanitize import sanitize
from streams.tape import read_existing

TAIL_EVENTS = 1000
LONG_TAPE_EVENTS = 5000
_STORE_FAILURES = (StoreUnreachable, StoreDenied, BlobMissing, BlobCorrupt)


class StatusReader:
    """Reads the status again and again. `failure` is why the last report was incomplete."""

    def __init__(
        self,
        address: RunAddress,
        connection: Connection,
        store: TimedStore,
        monitor: HeartbeatMonitor,
    ) -> None:
        self.failure: Failure | None = None
        self.monitor = monitor
        self.disks = DiskProbe(address, store.url)
        self._address = address
        self.connection = connection
        self._tape = connection.tape(address.run)
        self._store = store
        self._wait_seconds = store.wait_seconds
        self._opening: Opening | None = None  # once the store has given it, for a whole tape
        self._folded: FoldedTape | None = None
        self._snapshot: StatusSnapshot | None = None
        self._comparisons = ComparisonSchedule(STATUS_CHECK_SECONDS)
        self._checked_seconds = float("-inf")

    async def read(self, preview: Callable[[StatusReport], None] | None = None) -> StatusReport:
        """The status now. `preview` gets an incomplete report before a long tape is read."""
        probes = await self.probe()
        if isinstance(self.failure, TapeLost | TapeBehind):
            self._opening = self._folded = None
            return partial_report(self._address.run, RunActivity(), {}, time.time(), probes)
        if self._opening is None:
            return await self._read_tail(probes)
        snapshot, folded = await self._resume(self._opening)
        if preview and await self._tape.last() - folded.position > LONG_TAPE_EVENTS:
            preview(await self._read_tail(probes))
        await self._read_to_end(folded.position, folded.apply)
        await self._listen(folded.view.activity)
        await self._read_to_end(folded.position, folded.apply)
        snapshot.save_if_due(folded)
        source = ForkSource(self._arguments(), folded.kept.ranges())
        return status_report(folded.view, self.monitor.recent(), time.time(), probes, source)

    async def _resume(self, opening: Opening) -> tuple[StatusSnapshot, FoldedTape]:
        if self._snapshot is None or self._folded is None:
            (first,) = await read_existing(self._tape, 0, 1)
            self._snapshot = StatusSnapshot(self._folder(), opening, first, print_note)
            self._folded = await self._snapshot.resume(self._tape)
        return self._snapshot, self._folded

    def _folder(self) -> Path | None:
        """That of `up`, if the run was named by it."""
        address = self._address
        return address.recorded_folder or (address.nats_folder and address.nats_folder.parent)

    def _arguments(self) -> str:
        """The words that name the run in another command, without credentials."""
        address = self._address
        if folder := self._folder():
            return shlex.quote(str(folder))
        server, mark, files = strip_credentials(address.nats).partition("?")
        words = [f"{server.rstrip('/')}/{address.run}{mark}{files}"]
        words += ["--store", self._store.url] if address.store else []
        if address.store_endpoint:
            words += ["--store-endpoint", strip_credentials(address.store_endpoint)]
        return shlex.join(words)

    async def probe(self) -> ProbeResults:
        """Checks the store, and measures streams and disks. Sets `failure`."""
        _, disks = await asyncio.gather(
            self._check_store(),
            self.disks.measure(self._wait_seconds, lambda *_: None),
        )
        streams = await self._stream_sizes()
        problems = [_problem_of(self.failure)] if self.failure else []
        return ProbeResults(
            problems, streams, disks, bool(self.connection.link.endpoint.invitation)
        )

    async def _read_tail(self, probes: ProbeResults) -> StatusReport:
        tail = RunActivity()
        await self._read_to_end(max(0, await self._tape.last() - TAIL_EVENTS), tail.apply)
        await self._listen(tail)
        return partial_report(self._address.run, tail, self.monitor.recent(), time.time(), probes)

    async def _read_to_end(self, after: int, apply: Callable[[Envelope], None]) -> None:
        await self.read_range(after, await self._tape.last(), apply)

    async def read_range(self, after: int, last: int, apply: Callable[[Envelope], None]) -> None:
        """Applies the records at positions `after + 1` to `last`, which must exist."""
        identity = self.connection.identity
        # A consumer is faster, but a viewer's key may not create one.
        if last - after < TAIL_EVENTS // 10 or (identity and identity.has_own_account):
            async for envelope in read_events(self._tape, last, after):
                apply(envelope)
            return
        async with aclosing(self._tape.follow(after)) as envelopes:
            for _ in range(after, last):
                try:
                    async with asyncio.timeout(STATUS_CHECK_SECONDS):
                        apply(await anext(envelopes))
                except TimeoutError:
                    raise TransientError(
                        f"{self.connection.address} stopped sending the tape; check the server"
                    ) from None

    async def _listen(self, activity: RunActivity) -> None:
        """Listens for one heartbeat of everybody, or two if one is missing and the store works."""
        monitor = self.monitor
        live = (name for name, each in activity.learners.items() if each.status == "live")
        expected = {f"syncer/{activity.leader}", *(f"learner/{name}" for name in live)}
        seconds_max = listen_seconds(monitor.times)
        while (seconds := monitor.listened_seconds()) < seconds_max:
            is_enough = self.failure is not None or expected <= monitor.recent().keys()
            if is_enough and seconds >= 0.65 * seconds_max:
                return
            await asyncio.sleep(0.02)

    async def _check_store(self) -> None:
        """Reads the opening, and at times compares the tape with the store. Sets `failure`."""
        if time.monotonic() - self._checked_seconds < STATUS_CHECK_SECONDS:
            return
        self._store.wait_seconds = self._wait_seconds
        try:
            opened = await self._first_event()
            opening = await read_run_opening(cast(BlobStore, self._store), self._address, opened)
            self.monitor.times = opening.run.times
            self._store.wait_seconds = max(self._wait_seconds, STATUS_CHECK_SECONDS)
            with suppress(StoreDenied):  # a viewer need not have the right to list
                await self._check_tape_if_due()
            self._opening, self.failure = opening, None
        except (*_STORE_FAILURES, TapeBehind, TapeLost) as failure:
            self.failure = failure
        self._checked_seconds = time.monotonic()

    async def _first_event(self) -> RunOpened:
        """Raises TapeLost instead of StreamMissing if the store has the run."""
        try:
            return await read_first_event(self.connection, self._address.run)
        except StreamMissing:
            with suppress(*_STORE_FAILURES):
                await self._check_tape()
            raise

    async def _check_tape_if_due(self) -> None:
        last = await self._tape.last()
        has_shrunk = self._folded is not None and last < self._folded.position
        if self.failure or has_shrunk or self._comparisons.is_due(last, time.monotonic()):
            await self._check_tape()
        self._comparisons.note_look(last, time.monotonic())

    async def _check_tape(self) -> None:
        heartbeats = self.connection.heartbeats(self._address.run)
        store = cast(BlobStore, self._store)
        backends = Backends(self._tape, {}, heartbeats, store, connections=(self.connection,))
        await check_tape(backends, may_read_archive=True)

    async def _stream_sizes(self) -> tuple[StreamSize, ...]:
        """Empty if our key may not ask for them, or a region does not answer in time."""
        identity, address = self.connection.identity, self._address
        if identity is None or identity.role in ("operator", "viewer"):
            regions = self._opening.run.regions if self._opening else ()
            with suppress(TransientError, TimeoutError):
                async with asyncio.timeout(self._wait_seconds):
                    link = self.connection.link
                    return await read_stream_sizes(link, address.run, regions, lambda *_: None)
        return ()


@asynccontextmanager
async def open_reader(
    address: RunAddress, wait_seconds: float = STATUS_STORE_SECONDS
) -> AsyncIterator[StatusReader]:
    """Connects to a run. Raises ServerUnreachable, PermissionDenied or StreamMissing."""
    check_reader_key(address.nats, needs_all=True)
    async with AsyncExitStack() as stack:
        connection = await stack.enter_async_context(await connect_server(address, "status"))
        monitor = HeartbeatMonitor(address.times or TimesConfig())
        listening = asyncio.create_task(monitor.listen(connection.heartbeats(address.run)))
        stack.callback(listening.cancel)
        url = address.store or address.store_of(await read_first_event(connection, address.run))
        store = TimedStore(url, address.store_endpoint, wait_seconds)
        stack.callback(store.close)
        reader = StatusReader(address, connection, store, monitor)
        stack.callback(reader.disks.close)
        yield reader


def _problem_of(failure: Failure) -> Problem:
    match failure:
        case TapeLost():
            kind = "log_lost"
        case TapeBehind():
            kind = "log_old"
        case StoreDenied():
            kind = "store_denied"
        case BlobMissing() | BlobCorrupt():
            kind = "store_damaged"
        case _:
            kind = kind_of_wait("store", str(failure))
    return Problem(kind, sanitize(str(failure)).rpartition("the tape is an old copy. ")[2])


class HeartbeatMonitor:
    """The newest heartbeat of each process that still sends them."""

    def __init__(self, times: TimesConfig) -> None:
        self.times = times
        self._began_seconds = time.monotonic()
        self._heartbeats: dict[str, tuple[float, Heartbeat]] = {}

    async def listen(self, source: Heartbeats) -> None:
        """Listen until cancelled."""
        self._began_seconds = time.monotonic()
        async with aclosing(source.listen()) as heartbeats:
            async for each in heartbeats:
                self._heartbeats[f"{each.role}/{each.sender}"] = (time.monotonic(), each)

    def listened_seconds(self) -> float:
        return time.monotonic() - self._began_seconds

    def recent(self) -> dict[str, Heartbeat]:
        """The heartbeats that are recent enough, by `role/id`."""
        since_seconds = time.monotonic() - silent_seconds(self.times)
        return {
            key: heartbeat
            for key, (heard_seconds, heartbeat) in sorted(self._heartbeats.items())
            if heard_seconds >= since_seconds
        }
