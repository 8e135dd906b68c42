"""Follows a tape and sends its points. The cursor is saved after the tracker has taken them.

`RecordFeed` reads a run's records from its server, or from its archive while the server does not
answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from itertools import islice
from pathlib import Path

from decodiloco.config.origins import redacted_text
from decodiloco.connect.archive import ArchiveReader
from decodiloco.connect.run_connection import (
    RunAddress,
    check_reader,
    connect_server,
    read_run_opening,
)
from decodiloco.connect.wait_for_open import wait_until_open
from decodiloco.errors import Disagreement
from decodiloco.monitor.track.points import PointFold, TrackedPoint
from decodiloco.monitor.track.tracker import (
    TRACKERS,
    TrackCursor,
    TrackedRun,
    Tracker,
    flat_settings,
    locked_cursor,
    save_cursor,
)
from decodiloco.process.logs import get_logger
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.errors import Failure, ServerUnreachable, TransientError, UsageError, os_errors_as
from streams.events import RunOpened
from streams.nats.connection import Connection
from streams.sanitize import sanitize
from streams.tape import BATCH_MAX

TRACK_POLL_SECONDS = 1.0  # for more events for a tracker; then: `track` reads the tape again
TRACK_LOG_SECONDS = 10.0  # for the next progress line of `track`; then: it is logged
TRACK_EVALUATION_SECONDS = 600.0  # for the evaluation of a closed run; then: `track` exits


ROLE = "track"


@dataclass(frozen=True, slots=True)
class TrackOptions:
    """The options of the command."""

    tracker: str
    folder: Path
    project: str
    once: bool
    wait_seconds: float


@dataclass(slots=True)
class TrackResult:
    """The keys of `--json`. `points` are those that this process sent."""

    run: str
    to: str
    where: str | None = None
    points: int = 0
    position: int = 0
    step: int = 0
    closed: bool = False


class TrackFollower:
    """`result` is also valid after `run` was cancelled."""

    def __init__(self, address: RunAddress, options: TrackOptions) -> None:
        self.result = TrackResult(address.run, options.tracker)
        self._options = options
        self._thread = TrackerThread(options.tracker)
        self._feed = RecordFeed(address)
        self._log = get_logger(ROLE)

    async def run(self) -> None:
        """Returns when the run is closed, or with `once` at the end of the tape."""
        options, thread = self._options, self._thread
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._feed.close)
            first, opening = await self._feed.open(options.wait_seconds)
            name = f"{opening.run.name}-{first.digest.hex()[:8]}"
            folder = options.folder / options.tracker / name
            with os_errors_as(TransientError, f"folder {folder}", "choose another --dir"):
                cursor = stack.enter_context(locked_cursor(folder))
            await self._check_cursor(cursor, folder)
            settings = flat_settings(opening.run.model_dump(mode="json"))
            run = TrackedRun(name, options.project, folder, first.time_seconds, settings)
            stack.callback(thread.close)
            tracker = await thread.call(partial(TRACKERS[options.tracker], run, cursor))
            stack.push_async_callback(thread.call, lambda: tracker.close(self.result.closed))
            self.result.where = tracker.where
            self._log.info("tracking", where=tracker.where, after_position=tracker.resume_after)
            await self._follow(PointFold(opening), tracker, folder)

    async def _check_cursor(self, cursor: TrackCursor, folder: Path) -> None:
        if not cursor.position:
            return
        records = await self._feed.read(cursor.position - 1)
        if not records and self._feed.outage is not None:
            raise self._feed.outage
        if not records or records[0].digest.hex() != cursor.digest:
            raise Disagreement(
                f"{folder}: the event that was sent for position {cursor.position} is not on the "
                "tape. If the run was restored without it, track it with a new --dir and --project"
            )

    async def _follow(self, fold: PointFold, tracker: Tracker, folder: Path) -> None:
        def send(points: list[TrackedPoint], last: Envelope) -> None:
            receipt, digest = tracker.send(points), last.digest.hex()
            save_cursor(folder, TrackCursor(position=last.position, digest=digest, receipt=receipt))
            self.result.points += len(points)

        result, clock = self.result, asyncio.get_running_loop().time
        logged_at = clock()
        async for records in self._batches(fold):
            every = filter(None, map(fold.apply, records))
            if points := [each for each in every if each.position > tracker.resume_after]:
                last = records[points[-1].position - records[0].position]
                await self._thread.call(partial(send, points, last))
            result.position, result.step = fold.state.position, fold.state.step
            result.closed = fold.state.closed is not None
            if clock() - logged_at >= TRACK_LOG_SECONDS:
                logged_at = clock()
                self._log.info("progress", step=result.step, points_sent=result.points)

    async def _batches(self, fold: PointFold) -> AsyncIterator[list[Envelope]]:
        """The last evaluation is recorded after RunClosed, so it is waited for."""
        waited_seconds = 0.0
        while True:
            if records := await self._feed.read(fold.state.position):
                yield records
                continue
            if self._options.once:
                return
            if fold.state.closed is not None:
                if fold.evaluated_step in (None, fold.state.step):
                    return
                if self._feed.outage is not None or waited_seconds >= TRACK_EVALUATION_SECONDS:
                    self._log.warning(
                        "the last merge has no evaluation; track again if it gets one"
                    )
                    return
                if not waited_seconds:
                    self._log.info("the run is closed; waiting for its last evaluation")
                waited_seconds += TRACK_POLL_SECONDS
            await asyncio.sleep(TRACK_POLL_SECONDS)


class TrackerThread:
    """Loads a tracker, and runs its blocking calls in order on one thread.

    Raises UsageError if the tracker's package is not installed.
    """

    def __init__(self, name: str) -> None:
        if find_spec(name) is None:
            raise UsageError(f'--to {name} needs that package; pip install "decodiloco[{name}]"')
        self.name = name
        self._executor = ThreadPoolExecutor(1, name)

    async def call[T](self, work: Callable[[], T]) -> T:
        """Raises TransientError for any error: each package has its own exception classes."""
        try:
            return await asyncio.wrap_future(self._executor.submit(work))
        except Failure:
            raise
        except Exception as error:
            text = redacted_text(str(error))
            raise TransientError(
                f"{self.name} failed ({type(error).__name__}: {sanitize(text[:500])}); "
                "when that is fixed, the same command continues"
            ) from error

    def close(self) -> None:
        self._executor.shutdown()


class RecordFeed:
    """`outage` is the server's error, for as long as it does not answer."""

    def __init__(self, address: RunAddress) -> None:
        self.outage: ServerUnreachable | None = None
        self._address = address
        self._connection: Connection | None = None
        self._store: BlobStore | None = None
        self._archive: ArchiveReader | None = None

    async def open(self, wait_seconds: float) -> tuple[Envelope, Opening]:
        """The first record and the opening. Raises ServerUnreachable if there is no archive."""
        address = self._address
        try:
            check_reader(address)
            await wait_until_open(address, ROLE, wait_seconds)
        except ServerUnreachable as error:
            if address.store is None:
                raise
            await self._open_store(address.store)
            self._use_archive(error)
        records = await self.read(0)
        if not records:
            raise ServerUnreachable(f"{self.outage}; run {address.run} has no archive either")
        opened = records[0].event
        assert isinstance(opened, RunOpened)
        store = self._store or await self._open_store(address.store_of(opened))
        return records[0], await read_run_opening(store, address, opened)

    async def read(self, after: int) -> list[Envelope]:
        """The next records; none at the end. After the archive's end the server is tried again."""
        if self._archive is None:
            try:
                return await self._read_live(after)
            except ServerUnreachable as error:
                if self._store is None:
                    raise
                self._use_archive(error)
        assert self._archive is not None
        batch = islice(self._archive.read(after), BATCH_MAX)
        records = await asyncio.to_thread(lambda: list(batch))
        if not records:
            self._archive = None
        return records

    async def close(self) -> None:
        if self._connection is not None:
            await self._connection.close()
        if self._store is not None:
            await asyncio.to_thread(self._store.close)

    async def _read_live(self, after: int) -> list[Envelope]:
        self._connection = self._connection or await connect_server(self._address, ROLE)
        records = await self._connection.tape(self._address.run).read(after)
        if self.outage is not None:
            get_logger(ROLE).info("the server answers again")
        self.outage = None
        return records

    def _use_archive(self, error: ServerUnreachable) -> None:
        if self.outage is None:
            log = get_logger(ROLE)
            is_expected = self._address.is_stopped() or self._address.has_no_port()
            report = log.info if is_expected else log.warning
            report("no server; reading the archive", error=str(error))
        assert self._store is not None
        self.outage, self._archive = error, ArchiveReader(self._store, self._address.run)

    async def _open_store(self, url: str) -> BlobStore:
        self._store = await asyncio.to_thread(open_store, url, self._address.store_endpoint)
        return self._store
