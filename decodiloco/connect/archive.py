"""Lists, reads and verifies the segments of a run's archive.

A writer continues after the newest segment, but two may do so at the same moment. Segments may
therefore overlap, provided that the overlapping records are identical.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import cached_property

from blake3 import blake3

from decodiloco.connect.numbered_keys import NumberedKeys, highest_keys
from decodiloco.errors import BlobMissing
from decodiloco.process.daemon_executor import DaemonExecutor
from decodiloco.process.progress import ReportProgress, ignore_progress
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import archive_key, prefixes_of
from streams.chain import Chain
from streams.envelope import Envelope
from streams.errors import SegmentCorrupt
from streams.manifest import manifest_of
from streams.segment import RECORDS_MAX, SEGMENT_BYTES_MAX, Segment, decode_segment, encode_segment

CODEC = "segment"
FETCH_THREADS = 24  # as many small requests as the S3 client sends at once
FETCHED_AHEAD_MAX = 2 * FETCH_THREADS  # segments, of about half a megabyte at most in a usual run


@dataclass(frozen=True, slots=True, order=True)
class SegmentName:
    """A parsed segment key."""

    first_position: int
    digest_prefix: str
    key: str


def encode_archive_segment(before: Chain, records: list[Envelope]) -> tuple[str, bytes]:
    """Key and bytes of the segment that holds these records, the first of which follows `before`.

    Raises ChainBroken for records that do not follow.
    """
    payload = encode_segment(before, records)
    return archive_key(before.run, before.position + 1, manifest_of(payload, CODEC)), payload


def list_segments(store: BlobStore, run: str) -> list[SegmentName]:
    """The archived segments of a run, by position. Raises SegmentCorrupt for an invalid key."""
    prefix = prefixes_of(run)["archive"]
    found = []
    for key in store.keys(prefix):
        first, _, digest_prefix = key.removeprefix(prefix).partition("-")
        if not first.isdecimal() or len(digest_prefix) != 16 or first != str(int(first)):
            raise SegmentCorrupt(f"{key} in {store.url} is not an archive segment; remove it")
        found.append(SegmentName(int(first), digest_prefix, key))
    return sorted(found)


def read_segment(store: BlobStore, run: str, name: SegmentName) -> Segment:
    """Read and verify one segment. Raises SegmentCorrupt or BlobMissing."""
    size_bytes = store.size(name.key)
    if size_bytes is None:
        raise BlobMissing(f"blob {name.key} is not in {store.url}")
    if size_bytes > SEGMENT_BYTES_MAX:
        raise SegmentCorrupt(f"segment {name.key} is too large: {size_bytes} bytes")
    payload = bytes(store.read(name.key, 0, size_bytes))
    found = blake3(payload).hexdigest()[:16]
    if found != name.digest_prefix:
        raise SegmentCorrupt(
            f"segment {name.key} was altered: its digest is {found}, not {name.digest_prefix}"
        )
    segment = decode_segment(payload, name.key)
    if segment.before.run != run or segment.first != name.first_position:
        raise SegmentCorrupt(
            f"segment {name.key} holds run {segment.before.run} from position {segment.first} on"
        )
    return segment


def has_archive(store: BlobStore, run: str) -> bool:
    """Whether anything is stored as the run's archive."""
    return bool(store.keys_after(prefixes_of(run)["archive"], "", 1))


def newest_segment(store: BlobStore, run: str, after: int = 0) -> Segment | None:
    """The segment that begins last, if it begins after a position. Raises as `read_segment`."""
    newest = highest_keys(store, prefixes_of(run)["archive"], after)
    return read_longest(store, run, newest) if newest.keys else None


def read_longest(store: BlobStore, run: str, found: NumberedKeys) -> Segment:
    """The longest of the segments that begin at one position."""
    names = (SegmentName(found.number, key.rpartition("-")[2], key) for key in found.keys)
    return max((read_segment(store, run, name) for name in names), key=lambda segment: segment.last)


def find_archive_end(store: BlobStore, run: str) -> Chain:
    """The end of the archive. Reads only the newest segment, which is enough to resume."""
    segment = newest_segment(store, run)
    return segment.end if segment else Chain(run)


def read_archive(
    store: BlobStore, run: str, report_progress: ReportProgress = ignore_progress
) -> Iterator[Envelope]:
    """Yield every archived record in order, verifying the chain and all overlaps.

    Progress is counted in segments. Raises SegmentCorrupt, naming the segment, for an altered
    segment, a gap or a fork (different events at one position).
    """
    names = list_segments(store, run)
    chain = Chain(run)
    recent = deque[bytes](maxlen=RECORDS_MAX + 1)  # the digests that a later segment can overlap

    def digest_at(position: int) -> bytes:
        return recent[position - chain.position - 1]  # negative: -1 is the newest record

    for done, (name, fetched) in enumerate(_fetch_ahead(store, run, names), 1):
        if name.first_position > chain.position + 1:
            raise SegmentCorrupt(
                f"the archive of run {run} has a gap: positions {chain.position + 1} to "
                f"{name.first_position - 1} are missing before segment {name.key}"
            )
        segment = fetched.result()
        before = segment.before
        if before.position and before.digest != digest_at(before.position):
            raise _fork_error(name, before.position)
        for record in segment.records:
            if record.position > chain.position:
                chain = chain.extend(record)
                recent.append(record.digest)
                yield record
            elif record.digest != digest_at(record.position):
                raise _fork_error(name, record.position)
        report_progress(done, len(names))


def _fetch_ahead(
    store: BlobStore, run: str, names: Sequence[SegmentName]
) -> Iterator[tuple[SegmentName, Future[Segment]]]:
    """Yields each name with a future for its segment, while threads already read the next ones."""
    threads = DaemonExecutor(min(FETCH_THREADS, len(names)), "segments")
    ahead: deque[tuple[SegmentName, Future[Segment]]] = deque()
    try:
        for count, name in enumerate(names, 1):
            ahead.append((name, threads.submit(read_segment, store, run, name)))
            # Read ahead by half of what was requested so far, up to the limit. It begins with
            # nothing, since many readers want only the first record.
            if len(ahead) >= min(FETCHED_AHEAD_MAX, (count + 1) / 2):
                yield ahead.popleft()
        yield from ahead
    finally:
        threads.shutdown()


def _fork_error(name: SegmentName, position: int) -> SegmentCorrupt:
    return SegmentCorrupt(
        f"the archive of run {name.key.partition('/')[0]} forks: segment {name.key} has another "
        f"event at position {position} than the segments before it"
    )


class ArchiveReader:
    """A `TapeReader` of an archive. Raises SegmentCorrupt for a changed segment and for a gap."""

    def __init__(self, store: BlobStore, run: str) -> None:
        self._store = store
        self._run = run
        self._last_read: dict[SegmentName, Segment] = {}  # at most one

    @cached_property
    def last(self) -> int:
        """The last archived position. An earlier segment may reach further than the newest."""
        last = 0
        for name in reversed(self._names):
            furthest_possible = name.first_position + RECORDS_MAX - 1
            if furthest_possible <= last:
                break
            last = max(last, self._load(name).last)
        return last

    def refresh(self) -> None:
        """Drops the cached list of segments if the store has newer ones, to list them again."""
        first = self._names[-1].first_position if self._names else 1
        known = tuple(name.key for name in self._names if name.first_position == first)
        prefix = prefixes_of(self._run)["archive"]
        newest = highest_keys(self._store, prefix, floor=first - 1, searches=False)
        if newest.keys == known:
            return
        for cached in ("last", "_names"):
            vars(self).pop(cached, None)  # resets a `cached_property`

    def read_all(self) -> Iterator[Envelope]:
        return read_archive(self._store, self._run)

    def read(self, after: int) -> Iterator[Envelope]:
        while after < self.last:
            segment = self._segment_with(after + 1)
            yield from segment.records[after + 1 - segment.first :]
            after = segment.last

    def read_backwards(self, kind: str, upto: int) -> Iterator[Envelope]:
        """The records of one kind of event, from position `upto` back to the start."""
        upto = min(upto, self.last)
        while upto > 0:
            segment = self._segment_with(upto)
            for record in reversed(segment.records[: upto + 1 - segment.first]):
                if record.event.kind == kind:
                    yield record
            upto = segment.first - 1

    def close(self) -> None:
        self._store.close()

    @cached_property
    def _names(self) -> list[SegmentName]:
        return list_segments(self._store, self._run)

    def _segment_with(self, position: int) -> Segment:
        """A segment that holds this position. Raises SegmentCorrupt if none does."""
        # Segments may overlap, so try all that begin at or before the position, latest first.
        count = bisect_right(self._names, position, key=lambda name: name.first_position)
        for name in reversed(self._names[:count]):
            if name.first_position + RECORDS_MAX <= position:  # not even a full one reaches it
                break
            segment = self._load(name)
            if segment.last >= position:
                return segment
        raise SegmentCorrupt(
            f"the archive of run {self._run} has a gap: position {position} is in none of its "
            "segments"
        )

    def _load(self, name: SegmentName) -> Segment:
        """Reads a segment, and keeps the last one."""
        segment = self._last_read.get(name)
        if segment is None:
            segment = read_segment(self._store, self._run, name)
            self._last_read = {name: segment}
        return segment
