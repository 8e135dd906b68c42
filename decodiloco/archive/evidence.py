"""What the keys in a store prove about a run's tape. Blocks; reads no tape.

Only blobs that are written *after* an event was acknowledged are evidence. An archive segment or a
snapshot proves its position, and the report that is stored with each fragment version proves that
its round was opened. Deltas and checkpoints precede their events: they only prove an opening.
"""

from __future__ import annotations

from collections.abc import Container
from contextlib import suppress
from dataclasses import dataclass

from decodiloco.archive.numbered_keys import highest_key
from decodiloco.archive.recovery_note import newest_note, read_given_up_keys
from decodiloco.archive.segments import SegmentName, read_segment
from decodiloco.errors import StoreDenied
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import prefixes_of
from streams.errors import Corrupt
from streams.segment import RECORDS_MAX

KINDS_AFTER_OPENING = ("archive", "report", "snapshot", "recovery", "checkpoint", "delta")


@dataclass(frozen=True, slots=True)
class TapeEnd:
    """A tape's last position, and the last round opened on it; None if that is too far back."""

    position: int
    round: int | None


@dataclass(frozen=True, slots=True)
class Evidence:
    """The highest position and round that the store proves beyond a tape's end; 0 for none.

    `archived` is the end of the archive, if that is beyond the tape's.
    """

    position: int
    round: int
    archived: int

    def is_beyond(self, end: TapeEnd) -> bool:
        return self.position > end.position or (end.round is not None and self.round > end.round)

    def __str__(self) -> str:
        reached = (("position", self.position), ("round", self.round))
        return " and ".join(f"{name} {number}" for name, number in reached if number)


def key_after_opening(store: BlobStore, run: str) -> str | None:
    """A key that proves that the run was opened. An interrupted `open` leaves none."""
    for kind in KINDS_AFTER_OPENING:
        for key in store.keys_after(prefixes_of(run)[kind], "", 1):
            return key
    return None


def find_evidence(
    store: BlobStore, run: str, end: TapeEnd, may_read: bool, searches: bool = True
) -> Evidence:
    """What the store proves beyond `end`, apart from what a recovery has given up.

    Every role may list keys. With `may_read`, the newest segment and recovery note are read too.
    Without `searches`, any later round will do: a search would chase the end of a live run.
    """
    prefixes, note = prefixes_of(run), newest_note(store, run)
    position, round_ = end.position, end.round or 0
    given_up: Container[str] = ()
    if note.snapshot > position or note.round > round_:
        given_up = read_given_up_keys(store, note) if may_read else ()
        if not given_up:  # lost and new blobs cannot be told apart
            position, round_ = max(position, note.snapshot), max(round_, note.round)
    snapshot = highest_key(store, prefixes["snapshot"], position, given_up).number
    merged = 0
    if end.round is not None:
        merged = highest_key(store, prefixes["report"], round_, given_up, searches).number
    archived = _archive_end(store, run, end.position, may_read)
    resumed = note.position if note.position > end.position else 0
    return Evidence(max(snapshot, archived, resumed), merged, archived)


def _archive_end(store: BlobStore, run: str, position: int, may_read: bool) -> int:
    """The last archived position if it is after `position`, otherwise 0."""
    floor = max(0, position - RECORDS_MAX) if may_read else position
    first, key = highest_key(store, prefixes_of(run)["archive"], floor)
    last = first
    if key and may_read:
        # The key is evidence by itself. Archiver and restore report a damaged segment.
        with suppress(Corrupt, StoreDenied):
            last = read_segment(store, run, SegmentName(first, key.rpartition("-")[2], key)).last
    return last if last > position else 0
