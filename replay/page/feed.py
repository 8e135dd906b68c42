"""Where the dashboard gets its events: the interface, and the feed of a recorded tape."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import islice
from typing import Protocol

from decodiloco.connect.archive import ArchiveReader
from decodiloco.monitor.status.report import StatusReport
from decodiloco.monitor.status.run_view import RunView
from replay.page.moments import recorded_status
from replay.tape.file import UNSEALED
from replay.tape.growing_reader import GrowingFileReader
from replay.tape.source import TapeSource
from streams.envelope import Envelope

PAGE_ARCHIVE_SECONDS = 30.0  # for new segments of a watched archive; then: it is listed again

ARCHIVED = "this is the archive of an open run, which may be ahead of it or stopped"


class Feed(Protocol):
    """A tape that may grow. `notice` is what the user should know about it."""

    notice: str

    async def last(self) -> int:
        """The newest position now. Raises TransientError when the feed has to be opened again."""
        ...

    async def read(self, after: int, last: int) -> list[Envelope]:
        """The records at positions `after + 1` to `last`, which must exist."""
        ...

    async def status(self, view: RunView) -> StatusReport:
        """The status now, given the view at the tape's end."""
        ...


class RecordedFeed:
    """A `Feed` of a tape file or an archive."""

    def __init__(self, reader: GrowingFileReader | ArchiveReader) -> None:
        self.notice = ""
        self._reader = reader
        self._lock = asyncio.Lock()  # a reader serves one thread at a time
        self._listed_seconds = time.monotonic()

    async def last(self) -> int:
        async with self._lock:
            return await asyncio.to_thread(self._refresh)

    async def read(self, after: int, last: int) -> list[Envelope]:
        async with self._lock:
            return await asyncio.to_thread(list, islice(self._reader.read(after), last - after))

    async def status(self, view: RunView) -> StatusReport:
        if isinstance(self._reader, ArchiveReader):
            self.notice = "" if view.state.closed else ARCHIVED
        return recorded_status(view)

    def _refresh(self) -> int:
        """Looks for new records, in an archive only now and then. Returns the last position."""
        if isinstance(self._reader, GrowingFileReader):
            self._reader.refresh()
            self.notice = "" if self._reader.is_sealed else UNSEALED
        elif time.monotonic() - self._listed_seconds >= PAGE_ARCHIVE_SECONDS:
            self._reader.refresh()
            self._listed_seconds = time.monotonic()
        return self._reader.last


@asynccontextmanager
async def open_feed(source: TapeSource) -> AsyncIterator[Feed]:
    """Opens a source of events that may keep coming: a live run, a tape file or an archive."""
    if source.url is not None:
        from replay.page.live_feed import open_live_feed  # loads the NATS client

        async with open_live_feed(source) as feed:
            yield feed
    else:
        reader = (
            GrowingFileReader(source.path)
            if source.path
            else ArchiveReader(source.open_archive(), source.run)
        )
        try:
            yield RecordedFeed(reader)
        finally:
            await asyncio.to_thread(reader.close)
