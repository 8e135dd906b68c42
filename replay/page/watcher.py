"""Follows a run for the browsers: on its server, in its file when that stops, and back."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress

from decodiloco.process.progress import Notify, progress
from replay.errors import PlaceSilent, TapeCorrupt
from replay.page.bundle import make_bundle
from replay.page.comparison import compare_runs
from replay.page.history import RunHistory
from replay.page.indexed_run import IndexedRun, IndexFile, open_indexed_run
from replay.page.moments import Plain, plain_moment, recorded_status
from replay.tape.source import TapeSource
from replay.times import PAGE_PROBE_SECONDS, PAGE_READER_SECONDS
from streams.errors import ChainBroken, Failure, TransientError, UsageError
from streams.json_text import to_json
from streams.sanitize import sanitize

PAGE_REFRESH_SECONDS = 1.0  # for the next update of the dashboard; then: the tape's end is read
PAGE_STOP_SECONDS = 4.0  # for the copy that a stopping page leaves in browsers; then: none is sent
KEEP_ALIVE = b": no change\n\n"


class RunWatcher:
    """Publishes updates whose `mode` is indexing, live, recorded, unreachable or stopped.

    `find` resolves the run's place anew; `arguments` name it in the commands on the dashboard.
    `compared` has the place and watcher of each run of a comparison, this one first.
    """

    def __init__(self, find: Callable[[], TapeSource], arguments: str, note: Notify) -> None:
        """Prepares to follow a run for the dashboard's browsers.

        `find` locates its tape anew, and `arguments` name it in the commands that the page
        suggests.
        """
        self.updates = Broadcast()
        self.history: RunHistory | None = None
        self.compared: list[tuple[str, RunWatcher]] = [("", self)]  # path and watcher of each run
        self._find = find
        self._arguments = arguments
        self._note = note
        self._run: IndexedRun | None = None
        self._trouble = "the tape is being indexed"  # why `_run` is None

    @property
    def run(self) -> IndexedRun:
        """Raises PlaceSilent while the tape cannot be read."""
        if self._run is None:
            raise PlaceSilent(self._trouble)
        return self._run

    def comparison(self) -> Plain:
        runs = [(place, watcher.history) for place, watcher in self.compared if watcher.history]
        return compare_runs(runs)

    def version(self) -> str:
        """Changes with each event of any compared run."""
        histories = (watcher.history for _, watcher in self.compared if watcher.history)
        return " ".join(history.view.state.digest.hex()[:16] for history in histories)

    async def follow(self, source: TapeSource | None, at: int | None = None) -> None:
        """Follows the run until cancelled, and finds its tape again whenever that fails or moves.

        At first, any failure is raised, also if the tape lacks the position `at`. Once the tape was
        read, browsers are told that it is unreachable, and only a corrupt tape raises.
        """
        while True:
            try:
                if source is None:
                    source = await asyncio.to_thread(self._find)
                assert source is not None
                await self._follow_source(source, at)
            except (TransientError, UsageError, OSError) as error:
                if self.history is None:
                    raise
                trouble = sanitize(str(error))
                if trouble != self._trouble:
                    self._note(f"{trouble}; trying again")
                self._trouble = trouble
                view = self.history.view
                self._publish("unreachable", trouble, plain_moment(view, recorded_status(view)))
                await asyncio.sleep(PAGE_REFRESH_SECONDS)
            source = None
            at = None

    async def _follow_source(self, source: TapeSource, at: int | None) -> None:
        """Indexes one source of the tape, then publishes its updates for as long as it serves."""
        self._note(source.note)
        index = IndexFile(source, self._note)
        async with open_indexed_run(source, index, self.history) as run:
            await self._index(run)
            index.save(run.history)
            if at is not None:
                await run.moment(at)  # raises if the tape has no such position
            self._run = run
            self.history = run.history
            try:
                await self._publish_until_moved(source, run)
            except asyncio.CancelledError:
                await self._send_offline_copy(run)
                raise
            except (ChainBroken, TapeCorrupt) as error:
                # A restore may have replaced the tape. If it is damaged, indexing it again raises.
                raise PlaceSilent(f"the tape has changed: {error}") from None
            finally:
                self._run = None
                self._trouble = "the tape is being opened again"

    async def _index(self, run: IndexedRun) -> None:
        """Reads the tape to its end, and shows the progress in the terminal and in browsers."""
        with progress("indexing") as report_progress:

            def report(done: int, total: int) -> None:
                report_progress(done, total)
                self.updates.publish({"mode": "indexing", "done": done, "total": total})

            await run.catch_up(report)

    async def _publish_until_moved(self, source: TapeSource, run: IndexedRun) -> None:
        """Sends the run's state to browsers every second, until a better source is available.

        If an open run is read from a file because its server does not answer, `source.note` says
        so. It then looks for the server now and then, and returns once that is back.
        """
        view = run.history.view
        looked_seconds = time.monotonic()
        while True:
            fallback = "" if view.state.closed else source.note
            if source.url:
                mode = "live"
            elif fallback:
                mode = "unreachable"
            else:
                mode = "recorded"
            moment = await run.now()
            self._publish(mode, sanitize(fallback or run.feed.notice), moment)
            await asyncio.sleep(PAGE_REFRESH_SECONDS)
            await run.catch_up()
            if fallback and time.monotonic() - looked_seconds > PAGE_PROBE_SECONDS:
                if (await asyncio.to_thread(self._find)).url:
                    return
                looked_seconds = time.monotonic()

    def _publish(self, mode: str, notice: str, moment: Plain) -> None:
        update = {"mode": mode, "notice": notice, "arguments": self._arguments, "moment": moment}
        self.updates.publish(update | {"version": self.version()})

    async def _send_offline_copy(self, run: IndexedRun) -> None:
        """Sends open pages a self-contained copy of the run, which works once the server stops."""
        if self.updates.readers:
            with suppress(Failure, TimeoutError):
                async with asyncio.timeout(PAGE_STOP_SECONDS):
                    await run.catch_up()
                    bundle = await make_bundle(run, self._arguments, self.comparison())
                self.updates.publish({"mode": "stopped", "bundle": bundle.text}, is_last=True)


class Broadcast:
    """The newest update for all browsers, as a server-sent event.

    An update is complete, not a difference. So nothing is queued: a slow browser skips updates, and
    one that reconnects needs only the newest.

    `readers` counts the connected browsers.
    """

    def __init__(self) -> None:
        self.readers = 0
        self._message = KEEP_ALIVE
        self._is_last = False
        self._changed = asyncio.Event()

    def publish(self, update: Plain, is_last: bool = False) -> None:
        message = f"retry: 1000\ndata: {to_json(update)}\n\n".encode()
        if message != self._message and not self._is_last:
            self._message = message
            self._is_last = is_last
            self._changed.set()
            self._changed = asyncio.Event()

    async def messages(self) -> AsyncIterator[bytes]:
        """Yields the newest update and then each later one, until the last has been sent.

        A slow reader skips updates. When none comes for a while, it gets a keep-alive comment.
        """
        sent = b""
        while not (self._is_last and sent is self._message):
            if sent is self._message:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._changed.wait(), PAGE_READER_SECONDS)
            is_new = sent is not self._message
            sent = self._message
            yield sent if is_new else KEEP_ALIVE
