"""Reads a run's archive, segment by segment."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from functools import cached_property

from decodiloco.archive.segments import SegmentName, list_segments, read_archive, read_segment
from decodiloco.store.blobs import BlobStore
from streams.envelope import Envelope
from streams.errors import SegmentCorrupt
from streams.segment import RECORDS_MAX, Segment


class ArchiveReader:
    """A `TapeReader` of an archive. Raises SegmentCorrupt for a changed segment and for a gap.

    Segments overlap where two archivers cut the tape differently.
    """

    def __init__(self, store: BlobStore, run: str) -> None:
        self._store = store
        self._run = run
        self._cached: tuple[SegmentName, Segment] | None = None

    @cached_property
    def last(self) -> int:
        last = 0
        for name in reversed(self._names):
            if name.first_position + RECORDS_MAX - 1 <= last:
                break
            last = max(last, self._load(name).last)
        return last

    def refresh(self) -> None:
        """Makes the next access list the segments again."""
        for cached in ("last", "_names"):
            vars(self).pop(cached, None)

    def read_all(self) -> Iterator[Envelope]:
        return read_archive(self._store, self._run)

    def read(self, after: int) -> Iterator[Envelope]:
        while after < self.last:
            segment = self._segment_with(after + 1)
            yield from segment.records[after + 1 - segment.first :]
            after = segment.last

    def read_backwards(self, kind: str, upto: int) -> Iterator[Envelope]:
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
        count = bisect_right(self._names, position, key=lambda name: name.first_position)
        for name in reversed(self._names[:count]):
            if name.first_position + RECORDS_MAX <= position:
                break
            segment = self._load(name)
            if segment.last >= position:
                return segment
        raise SegmentCorrupt(
            f"the archive of run {self._run} has a gap: position {position} is in none of its "
            "segments"
        )

    def _load(self, name: SegmentName) -> Segment:
        if self._cached is None or self._cached[0] != name:
            self._cached = name, read_segment(self._store, self._run, name)
        return self._cached[1]
