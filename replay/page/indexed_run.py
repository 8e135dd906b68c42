"""A tape with its history and its store: answers what a run was like at any position."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from pathlib import Path

from decodiloco.connect.cache_file import (
    CacheFile,
    decode_saved,
    encode_saved,
    with_checksum,
)
from decodiloco.errors import BlobMissing
from decodiloco.monitor.rounds import RoundFold
from decodiloco.monitor.status.run_view import RunView
from decodiloco.process.daemon_executor import DaemonExecutor
from decodiloco.process.progress import Notify, ReportProgress, ignore_progress, progress
from decodiloco.store.blobs import BlobStore, hide_credentials
from decodiloco.store.run.opening import Opening
from replay.errors import NotReached, PlaceSilent
from replay.page.feed import Feed, open_feed
from replay.page.history import SPACING_EVENTS, RunHistory, SavedHistory
from replay.page.moments import Plain, plain_moment, plain_round, recorded_status
from replay.page.script_command import shown_command
from replay.state.rebuild import opening_event, read_opening
from replay.tables.norms import read_norms
from replay.tape.source import TAPE_NAME, TapeSource
from replay.times import PAGE_PROBE_SECONDS
from streams.address import strip_credentials
from streams.envelope import Envelope
from streams.errors import Failure
from streams.sanitize import sanitize

BATCH_EVENTS = 2000
NO_REPORT = "No norms: the store does not have this merge's report; retention deletes old ones."

UNSAVED_EVENTS_MAX = 10_000  # fewer are folded in under a second


class IndexedRun:
    """Folds a moment from the keyframe before it, and a round from its first event."""

    def __init__(self, feed: Feed, store: BlobStore, history: RunHistory) -> None:
        self.feed = feed
        self.history = history
        self._store = store
        self._last_view: RunView | None = None  # a short move forward continues from it
        self._threads = DaemonExecutor(2, "norms")  # a store that hangs must not delay the exit

    async def catch_up(self, report_progress: ReportProgress = ignore_progress) -> None:
        """Applies the events that are on the tape now."""
        last = await self.feed.last()
        if last < self.history.position:
            raise PlaceSilent(f"the tape ends at position {last}; it had {self.history.position}")
        async for batch in self._batches(self.history.cursor, last):
            for envelope in batch:
                self.history.apply(envelope)
            report_progress(self.history.position, last)

    async def now(self) -> Plain:
        """The newest moment; of a live run, with what its heartbeats and probes add."""
        view = self.history.view
        return plain_moment(view, await self.feed.status(view))

    async def moment(self, position: int) -> Plain:
        """What the dashboard shows of the run after a tape position. Raises NotReached.

        The events are replayed from the nearest saved view (keyframe), or after a short move
        forward from the view of the last call.
        """
        history = self.history
        _check_reached("position", position, history.position)
        view = self._last_view
        self._last_view = None
        if view is None or not 0 <= position - view.state.position <= SPACING_EVENTS:
            view = history.index.keyframes.nearest(history.view.state.opening, position)
        async for batch in self._batches(view.state.position, position):
            for envelope in batch:
                view.apply(envelope)
        self._last_view = view
        return plain_moment(view, recorded_status(view))

    def round_positions(self, merge: int) -> tuple[int, int]:
        """The tape positions at which this merge's round began and ended. Raises NotReached."""
        rounds = self.history.index.rounds
        inherited_merges = self.history.view.state.opening.step
        if inherited_merges and merge <= inherited_merges:
            raise NotReached(
                f"merge {merge} is not on this tape, which forks at merge {inherited_merges}"
            )
        _check_reached("merge", merge, inherited_merges + len(rounds))
        return rounds[merge - inherited_merges - 1]

    async def round(self, number: int, with_norms: bool = True) -> Plain:
        """What the dashboard shows of the merge of this number: its timing and its deltas.

        The deltas' norms are read from the store. If that fails, a note takes their place.
        """
        first, last = self.round_positions(number)
        fold = RoundFold()
        async for batch in self._batches(first - 1, last):
            for envelope in batch:
                record = fold.apply(envelope)  # the last event is the round's merge
        assert record is not None and record.merged is not None
        if not with_norms:
            return plain_round(record, {}, "No norms: the store failed.")
        run = self.history.view.state.run
        merge = record.merged.event
        reading = asyncio.wrap_future(self._threads.submit(read_norms, self._store, run, merge))
        try:
            return plain_round(record, await asyncio.wait_for(reading, PAGE_PROBE_SECONDS), "")
        except BlobMissing:
            return plain_round(record, {}, NO_REPORT)
        except (Failure, TimeoutError) as error:
            return plain_round(record, {}, f"No norms: {str(error) or 'the store is silent'}.")

    def close(self) -> None:
        self._threads.shutdown()

    async def _batches(self, after: int, last: int) -> AsyncIterator[list[Envelope]]:
        for begin in range(after, last, BATCH_EVENTS):
            yield await self.feed.read(begin, min(last, begin + BATCH_EVENTS))


@asynccontextmanager
async def open_indexed_run(
    source: TapeSource, index: IndexFile, known: RunHistory | None = None
) -> AsyncIterator[IndexedRun]:
    """Opens a run for the dashboard, with the index of its history as far as that is known.

    That is `known`, or the one saved in `index`, if it is of the beginning of this tape; otherwise
    a new one. It is saved on exit.
    """
    async with open_feed(source) as feed, AsyncExitStack() as stack:
        first = await feed.read(0, min(1, await feed.last()))
        opened = opening_event(first[0] if first else None, source)
        store = await asyncio.to_thread(source.open_store, opened)
        stack.push_async_callback(asyncio.to_thread, store.close)  # S3's fails in an event loop
        if known is None or not await _is_prefix(known, feed):
            opening = await asyncio.to_thread(read_opening, store, opened)
            known = index.load(opening)
            if known and not await _is_prefix(known, feed):
                index.reject("it belongs to another tape, or a longer one")
                known = None
            known = known or RunHistory(opening)
        known.command = shown_command(source)
        with closing(IndexedRun(feed, store, known)) as run:
            try:
                yield run
            finally:
                index.save(known)


async def read_history(source: TapeSource, note: Notify) -> RunHistory:
    """The history of a run as far as its tape goes now."""
    note(source.note)
    async with open_indexed_run(source, IndexFile(source, note)) as run:
        with progress(f"indexing {source.run}") as report_progress:
            await run.catch_up(report_progress)
        note(f"run {source.run}: {run.feed.notice}" if run.feed.notice else "")
        return run.history


def shown_place(place: str) -> str:
    return sanitize(strip_credentials(place) if "://" in place else place)


def shell_arguments(place: str, store: str | None, endpoint: str | None) -> str:
    """The arguments that name this run in a `replay` command: quoted, and without credentials."""
    words = [strip_credentials(place) if "://" in place else place]
    if place.startswith("-"):
        words = [f"./{place}"]
    if store:
        words += ["--store", hide_credentials(store)]
    if endpoint:
        words += ["--store-endpoint", strip_credentials(endpoint)]
    return sanitize(shlex.join(words))


async def _is_prefix(history: RunHistory, feed: Feed) -> bool:
    """Whether a history is of the start of this tape: a record's digest covers all before it."""
    if not 0 < history.position <= await feed.last():
        return False
    (record,) = await feed.read(history.position - 1, history.position)
    return record.digest == history.view.state.digest


def _check_reached(what: str, wanted: int, last: int) -> None:
    if not 1 <= wanted <= last:
        raise NotReached(f"{what} {wanted} is not on this tape, which ends at {what} {last}")


class IndexFile:
    """A long tape's history, saved beside it. A run that is named by an address has no file."""

    def __init__(self, source: TapeSource, note: Notify) -> None:
        beside = source.stores.beside
        tape = source.path or (beside.with_name(TAPE_NAME) if beside else None)
        self._file = CacheFile(Path(f"{tape}.index"), "index", note) if tape else None
        self._position = 0

    def load(self, opening: Opening) -> RunHistory | None:
        """The saved history. The caller checks that it is that of its tape."""
        history = self._file.read(partial(decode_index, opening)) if self._file else None
        self._position = history.position if history else 0
        return history

    def reject(self, why: str) -> None:
        assert self._file is not None
        self._file.reject(why)
        self._position = 0

    def save(self, history: RunHistory) -> None:
        """Writes the file, if that spares the next start enough events."""
        if self._file and history.position - self._position > UNSAVED_EVENTS_MAX:
            self._position = history.position
            self._file.write(with_checksum(encode_saved(history.saved())))


def decode_index(opening: Opening, payload: bytes) -> RunHistory:
    """Raises Unreadable."""
    return RunHistory(opening, decode_saved(payload, SavedHistory))
