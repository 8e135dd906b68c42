"""`decodiloco archive`: copies the tape to the object store in segments.

It polls the tape's end every second with up to three small requests and reads events only when a
segment is due. It is safe to kill: the next archiver resumes after the newest stored segment.
The leader archives too, before it deletes, so each of them looks for the other's segments.

An old copy of the tape may still reach the archive's end. So each poll looks for the newest record
of the poll before, and the store is asked as `ComparisonSchedule` says.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from decodiloco.config.times import ARCHIVE_STOP_SECONDS_MAX
from decodiloco.connect.archive import encode_archive_segment, newest_segment
from decodiloco.connect.retries import DenialLimit, retry_denied
from decodiloco.connect.run_connection import RunAddress, connect_run, read_events
from decodiloco.connect.tape_check import ComparisonSchedule, compare_with_store
from decodiloco.connect.waits import Waits
from decodiloco.errors import StoreDenied, StoreUnreachable
from decodiloco.process.logs import get_logger
from decodiloco.process.signals import stop_on_signal
from decodiloco.store.blobs import BlobStore
from streams.chain import Chain, altered_error, truncated_error
from streams.envelope import Envelope
from streams.errors import SegmentCorrupt, ServerUnreachable, TransientError
from streams.events import RunClosed
from streams.segment import RECORDS_MAX, Segment
from streams.tape import BATCH_MAX, Tape, read_existing

ARCHIVE_DENIED_SECONDS_MAX = 600.0  # for a store that denies access; then: the archive fails
ARCHIVE_POLL_SECONDS = 1.0  # for new events to archive; then: another look
# For LearnerLeft events after RunClosed; then: the archive is complete.
ARCHIVE_COMPLETE_SECONDS = 5.0
END_READS_MAX = 4  # a just-deposed stream leader may still serve stale reads


@dataclass(frozen=True, slots=True)
class ArchiveResult:
    """The last archived position, and how many events and segments this call added."""

    position: int
    event_count: int
    segment_count: int


class _EncodedSegment(NamedTuple):
    key: str
    payload: bytes
    end: Chain


class Archiver:
    """Appends a run's new events to its archive. Create it with `open`."""

    def __init__(
        self,
        tape: Tape,
        store: BlobStore,
        chain: Chain,
        is_mirror: bool = False,
        poll_seconds: float = ARCHIVE_POLL_SECONDS,
    ) -> None:
        """`chain` is the end of the archive: the position and digest of its last record."""
        self.chain = chain
        self.event_count = 0
        self.segment_count = 0
        self.is_run_closed = False
        self._tape = tape
        self._store = store
        # Whether `tape` is a region's copy, which may lag behind the store for any time.
        self._is_mirror = is_mirror
        # The tape's end at the last poll. Its digest covers all records, the archived ones too.
        self._seen_end = chain
        self._clock = asyncio.get_running_loop().time
        self._comparisons = ComparisonSchedule(poll_seconds)
        self._newest_segment_start = 0  # where the newest known segment begins
        # Kept until it is stored, so that every retry uploads the same bytes.
        self._encoded_segment: _EncodedSegment | None = None
        self._log = get_logger("archive")

    @classmethod
    async def open(
        cls,
        tape: Tape,
        store: BlobStore,
        is_mirror: bool = False,
        poll_seconds: float = ARCHIVE_POLL_SECONDS,
    ) -> Archiver:
        """Find the end of the archive and check that it matches this tape.

        Raises SegmentCorrupt if the newest segment was altered, and as `count_pending` does.
        """
        newest = await asyncio.to_thread(_find_newest_segment, store, tape.run, await tape.last())
        chain = newest.end if newest else Chain(tape.run)
        archiver = cls(tape, store, chain, is_mirror, poll_seconds)
        archiver._newest_segment_start = newest.first if newest else 0
        await archiver.count_pending()  # called for its checks of the tape
        if chain.position:  # the event that closed the run may be among those archived already
            recent = await tape.read(max(0, chain.position - BATCH_MAX))
            archived = [record for record in recent if record.position <= chain.position]
            archiver._note_if_run_closed(archived)
        return archiver

    async def count_pending(self) -> int:
        """Reads the tape's end, checks that nothing was lost, and counts the unarchived events.

        Raises ChainBroken if a record that was seen or archived is gone or altered, and TapeBehind
        if the store proves events that the tape does not have.
        """
        # A region's copy of the tape may fall back and catch up while the original has lost
        # nothing. So it only has to reach the end of the archive.
        if self._is_mirror:
            self._seen_end = self.chain
        self._seen_end = await self._read_end()
        if not self._is_mirror and self._comparisons.is_due(self._seen_end.position, self._clock()):
            await compare_with_store(self._tape, self._store, may_read_archive=True)
        self._comparisons.note_look(self._seen_end.position, self._clock())
        return self._seen_end.position - self.chain.position

    async def _read_end(self) -> Chain:
        """Reads the position and digest of the tape's last record.

        Raises ChainBroken if the record that was last at the previous poll is altered, or stays
        missing in several reads.
        """
        seen = self._seen_end
        tape = f"the tape of run {self._tape.run}"
        for _ in range(END_READS_MAX):
            last = await self._tape.last()
            end = seen
            # The new end is read first: a tape that is replaced between the two reads then fails
            # this check or the next.
            if last > seen.position:
                (newest,) = await read_existing(self._tape, last - 1, 1)
                end = Chain(seen.run, newest.position, newest.digest)
            if seen.position == 0:
                return end
            found = await self._tape.read(seen.position - 1, 1)
            if found and found[0].digest != seen.digest:
                raise altered_error(tape, seen.position, seen.digest, found[0].digest)
            if found and last >= seen.position:
                return end
            await asyncio.sleep(ARCHIVE_POLL_SECONDS / END_READS_MAX)
        raise truncated_error(tape, seen.position, last)

    async def archive_pending(self, pending: int) -> None:
        """Archives the next `pending` events, one segment at a time.

        `chain` is the archive's end. It skips what another process has archived meanwhile. Each
        segment is kept until its upload succeeds, so that the next call retries the same bytes.
        """
        end = self.chain.position + pending
        while self.chain.position < end:
            if self._encoded_segment is None:
                records = await _next_records(self._tape, self.chain, end)
                self._note_if_run_closed(records)
                await self._skip_archived(records)
                records = _records_after(self.chain, records)
                if not records:
                    continue
                key, payload = encode_archive_segment(self.chain, records)
                after = _end_at(self.chain.run, records[-1])
                self._encoded_segment = _EncodedSegment(key, payload, after)
            key, payload, after = self._encoded_segment
            await asyncio.to_thread(self._store.put, key, [payload])
            self._log.info("archived", key=key, to=after.position, bytes=len(payload))
            self.event_count += after.position - self.chain.position
            self.segment_count += 1
            self._newest_segment_start = self.chain.position + 1
            self.chain = after
            self._encoded_segment = None

    async def _skip_archived(self, records: list[Envelope]) -> None:
        """Advances `chain`, the archive's known end, past segments that another process has stored.

        `records` are the tape's next ones after `chain`. Raises ChainBroken if the tape differs
        from those segments.
        """
        run = self._tape.run
        try:
            newest = await asyncio.to_thread(
                newest_segment, self._store, run, self._newest_segment_start
            )
        except SegmentCorrupt as error:  # an interrupted upload, which its writer may yet repeat
            self._log.warning("archiving the events of a damaged segment again", error=str(error))
            return
        if newest is None or newest.last <= self.chain.position:
            return
        already_archived = records[: newest.last - self.chain.position]
        last = already_archived[-1]
        if self._is_mirror and last.position < newest.last:  # a copy may not have the rest yet
            self.chain = _end_at(run, last)
            return
        # Read on to the end of those segments, to compare the digests there.
        async for record in read_events(self._tape, newest.last, after=last.position):
            self._note_if_run_closed([record])
            last = record
        if last.digest != newest.end.digest:
            tape = f"the tape of run {run}"
            raise altered_error(tape, last.position, newest.end.digest, last.digest)
        self._newest_segment_start = newest.first
        self.chain = newest.end
        self._seen_end = max(self._seen_end, self.chain, key=lambda chain: chain.position)

    def _note_if_run_closed(self, records: list[Envelope]) -> None:
        self.is_run_closed |= any(isinstance(record.event, RunClosed) for record in records)


class ArchiveGuard:
    """Archives for a leader that is about to delete, unless an archiver has got that far."""

    def __init__(self, tape: Tape, store: BlobStore) -> None:
        self._tape = tape
        self._store = store
        self._end = Chain(tape.run)
        self._newest_segment_start = 0  # where the newest known segment begins
        self._lock = asyncio.Lock()

    async def cover(self, position: int, last: int) -> None:
        """Makes sure that the archive reaches `position`, by storing segments if it does not.

        `last` is the tape's end; the segments are filled up to there. An archiver process may be
        storing segments at the same time, and those are not written again.
        """
        async with self._lock:
            # Unless our knowledge of the archive is recent, update it before reading the tape.
            knows_archive = self._newest_segment_start > 0
            is_far_behind = not knows_archive or last - self._end.position > RECORDS_MAX
            if self._end.position < position and is_far_behind:
                await self._skip_archived(last)
            while self._end.position < position:
                records = await _next_records(self._tape, self._end, last)
                await self._skip_archived(last)  # reading took long, and the archive may have grown
                records = _records_after(self._end, records)
                if records and self._end.position < position:
                    key, payload = encode_archive_segment(self._end, records)
                    await asyncio.to_thread(self._store.put, key, [payload])
                    self._newest_segment_start = records[0].position
                    self._end = _end_at(self._tape.run, records[-1])

    async def _skip_archived(self, last: int) -> None:
        """Advances the archive's known end past the segments that another process has stored.

        `last` is the tape's end, near which the search begins while no segment is known.
        """
        store = self._store
        run = self._tape.run
        if self._newest_segment_start:
            newest = await asyncio.to_thread(newest_segment, store, run, self._newest_segment_start)
        else:
            newest = await asyncio.to_thread(_find_newest_segment, store, run, last)
        if newest is not None and newest.last > self._end.position:
            self._newest_segment_start = newest.first
            self._end = newest.end


async def _next_records(tape: Tape, end: Chain, last: int) -> list[Envelope]:
    """The records of the next segment. This takes long, so check for other segments afterwards."""
    events = read_events(tape, min(last, end.position + RECORDS_MAX), after=end.position)
    return [record async for record in events]


def _records_after(end: Chain, records: list[Envelope]) -> list[Envelope]:
    return [record for record in records if record.position > end.position]


def _end_at(run: str, record: Envelope) -> Chain:
    return Chain(run, record.position, record.digest)


def _find_newest_segment(store: BlobStore, run: str, last: int) -> Segment | None:
    """The newest segment. It is sought near the tape's end first, which takes few requests."""
    if last > RECORDS_MAX and (near := newest_segment(store, run, last - RECORDS_MAX)):
        return near
    return newest_segment(store, run)


async def archive(
    tape: Tape,
    store: BlobStore,
    stop: asyncio.Event,
    age_seconds: float,
    once: bool = False,
    is_mirror: bool = False,
    *,
    poll_seconds: float = ARCHIVE_POLL_SECONDS,
) -> ArchiveResult:
    """Archive until the run is closed and idle or `stop` is set; with `once`, to the current end.

    The loop retries while NATS or the store is unreachable. Raises Corrupt if the tape or the
    archive was altered, PermissionDenied, and StoreDenied if it lasts.
    """
    open_archiver = partial(Archiver.open, tape, store, is_mirror, poll_seconds)
    archiver = await retry_denied(open_archiver, get_logger("archive"))
    if once:
        await archiver.archive_pending(await archiver.count_pending())
    else:
        await _archive_until_closed(archiver, stop, age_seconds, poll_seconds)
    return ArchiveResult(archiver.chain.position, archiver.event_count, archiver.segment_count)


async def _archive_until_closed(
    archiver: Archiver, stop: asyncio.Event, age_seconds: float, poll_seconds: float
) -> None:
    """Archives events once they fill a segment or are `age_seconds` old, and the rest at a stop."""
    clock = asyncio.get_running_loop().time
    pending_since: float | None = None  # when the oldest pending event was first seen
    active_at = clock()
    waits = Waits("archive")  # logs when an outage begins and ends
    denial = DenialLimit(clock, ARCHIVE_DENIED_SECONDS_MAX)
    while not stop.is_set():
        try:
            pending = await archiver.count_pending()
            if pending:
                active_at = clock()
                if pending_since is None:
                    pending_since = active_at
            is_old = pending_since is not None and clock() - pending_since >= age_seconds
            if pending >= RECORDS_MAX or is_old:
                await archiver.archive_pending(pending)
                pending_since = None
        except (ServerUnreachable, StoreUnreachable, StoreDenied) as error:
            denial.check(error)  # raises if the store has denied access for too long
            waits.begin("tape" if isinstance(error, ServerUnreachable) else "store", str(error))
        else:
            denial.reset()
            waits.end()
        is_idle = pending_since is None and clock() - active_at >= ARCHIVE_COMPLETE_SECONDS
        if archiver.is_run_closed and is_idle:
            return
        with suppress(TimeoutError):
            # Poll at the default rate until the first segment is stored: without one, the run
            # could not be restored at all.
            is_begun = archiver.chain.position > 0
            async with asyncio.timeout(poll_seconds if is_begun else ARCHIVE_POLL_SECONDS):
                await stop.wait()
    try:
        async with asyncio.timeout(ARCHIVE_STOP_SECONDS_MAX):
            await archiver.archive_pending(await archiver.count_pending())
    except TimeoutError:
        raise TransientError(
            f"run {archiver.chain.run}: stopping, but the events after position "
            f"{archiver.chain.position} could not be archived within "
            f"{ARCHIVE_STOP_SECONDS_MAX:.0f} s; run `decodiloco archive --once`"
        ) from None


async def run_archive(address: RunAddress, age_seconds: float, once: bool) -> ArchiveResult:
    """Connect to a run and archive it. A stop signal flushes the pending events first."""
    from streams.nats.provision import has_mirror  # the client loads only where it is used

    stop = asyncio.Event()
    stop_on_signal(stop.set)
    async with connect_run(address, "archive") as connection:
        is_mirror = await has_mirror(connection.connection, address.run)
        return await archive(connection.tape, connection.store, stop, age_seconds, once, is_mirror)
