"""Finds what a store's keys and recovery notes prove about a run's tape, without reading the tape.

Only blobs that are written after an event was acknowledged are evidence. An archive segment or a
snapshot proves its position, and the report that is stored with each fragment version proves that
its round was opened. Deltas and checkpoints precede their events: they only prove that the run was
created.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from blake3 import blake3

from decodiloco.connect.archive import read_longest
from decodiloco.connect.numbered_keys import highest_keys, number_of
from decodiloco.errors import BlobCorrupt, StoreDenied
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import prefixes_of, recovery_key
from streams.errors import Corrupt
from streams.manifest import manifest_of
from streams.segment import RECORDS_MAX

KINDS_AFTER_OPENING = ("archive", "report", "snapshot", "recovery", "checkpoint", "delta")
_NOTE_NAME = re.compile(r"([0-9]+)-([0-9]+)-([0-9]+)-([0-9]+)-[0-9a-f]{16}")
PAGE_KEYS = 1000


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
    """The key of any blob that is only written once the run exists; None if there is none.

    The blobs that an interrupted `decodiloco open` leaves behind do not count.
    """
    prefixes = prefixes_of(run)
    for kind in KINDS_AFTER_OPENING:
        is_checkpoint = kind == "checkpoint"
        for key in store.keys_after(prefixes[kind], "", PAGE_KEYS if is_checkpoint else 1):
            _, _, name = key.rpartition("/")
            # A fork gets its checkpoints of step 0 before it is created.
            is_inherited = is_checkpoint and name.startswith("0-")
            if not is_inherited:
                return key
    return None


def find_evidence(
    store: BlobStore, run: str, end: TapeEnd, may_read: bool, searches: bool = True
) -> Evidence:
    """Finds how far beyond the tape's `end` the run got, according to the blobs in the store.

    Snapshots and archive segments prove positions, and merge reports prove rounds. Blobs of events
    that an operator has given up in a recovery do not count; the recovery's note lists them.

    Every role may list keys. With `may_read`, the newest segment and that note are read too.
    Without `searches`, any later round will do: a search would chase the end of a live run.
    """
    prefixes = prefixes_of(run)
    note = newest_note(store, run)
    position = end.position
    round_ = end.round or 0
    given_up: Collection[str] = ()
    if note.snapshot > position or note.round > round_:
        given_up = read_given_up_keys(store, note) if may_read else ()
        if not given_up:  # without the list, only blobs beyond all that were given up count
            position = max(position, note.snapshot)
            round_ = max(round_, note.round)
    snapshot = highest_keys(store, prefixes["snapshot"], position, given_up).number
    merged = 0
    if end.round is not None:
        merged = highest_keys(store, prefixes["report"], round_, given_up, searches).number
    archived = _archive_end(store, run, end.position, may_read)
    # A recovery that resumed at a position proves that position too.
    resumed = note.position if note.position > end.position else 0
    return Evidence(max(snapshot, archived, resumed), merged, archived)


def _archive_end(store: BlobStore, run: str, position: int, may_read: bool) -> int:
    """The last archived position if it is after `position`, otherwise 0."""
    # A key gives only a segment's first position. If we may read the segment, also consider one
    # that begins before `position`, since it may end after it.
    floor = max(0, position - RECORDS_MAX) if may_read else position
    newest = highest_keys(store, prefixes_of(run)["archive"], floor)
    last = newest.number
    if newest.keys and may_read:
        # The key is evidence by itself. Archiver and restore report a damaged segment.
        with suppress(Corrupt, StoreDenied):
            last = read_longest(store, run, newest).last
    return last if last > position else 0


class RecoveryNote(NamedTuple):
    """The run's `number`th recovery resumed at `position`; it replaces all earlier notes.

    `snapshot` and `round` are the highest snapshot position and merged round that it gave up.

    The blobs of those events stay, so that a recording of them can be verified. Without this note
    they would prove at every start that the tape is an old copy.
    """

    number: int = 0
    position: int = 0
    snapshot: int = 0
    round: int = 0
    key: str = ""


def newest_note(store: BlobStore, run: str) -> RecoveryNote:
    """The note of the run's last recovery; all zeros for a run that was never recovered."""
    prefix = prefixes_of(run)["recovery"]
    newest = RecoveryNote()
    for key in store.keys_after(prefix, "", PAGE_KEYS):
        if match := _NOTE_NAME.fullmatch(key, len(prefix)):
            number, position, snapshot, round_ = map(int, match.groups())
            newest = max(newest, RecoveryNote(number, position, snapshot, round_, key))
    return newest


def read_given_up_keys(store: BlobStore, note: RecoveryNote) -> frozenset[str]:
    """The keys of the blobs whose events a recovery has given up, as its note lists them.

    The result is empty if these credentials may not read the note. Raises BlobCorrupt.
    """
    try:
        payload = bytes(store.read(note.key, 0, store.size(note.key) or 0))
    except StoreDenied:
        return frozenset()
    if not note.key.endswith(blake3(payload).hexdigest()[:16]):
        raise BlobCorrupt(
            f"blob {note.key} in {store.url} does not match its digest; delete it, then run "
            "`decodiloco restore --give-up-lost-events`"
        )
    return frozenset(payload.decode().split())


def write_note(store: BlobStore, run: str, position: int, round_: int) -> None:
    """Records in the store that a recovery gives up all events after this position and round.

    The note lists their snapshots and merge reports, which would otherwise prove at every start
    that the tape is an old copy. A run's first note is only written if there are any.
    """
    prefixes = prefixes_of(run)
    before = newest_note(store, run)
    keys: list[str] = []
    # The key holds the note's number and position, then the highest lost snapshot and round.
    numbers = [before.number + 1, position]
    for prefix, floor in ((prefixes["snapshot"], position), (prefixes["report"], round_)):
        lost = [key for key in store.keys(prefix) if number_of(key, prefix) > floor]
        numbers.append(max((number_of(key, prefix) for key in lost), default=0))
        keys += lost
    if keys or before.key:
        payload = "\n".join(keys).encode() + b"\n"
        store.put(recovery_key(run, numbers, manifest_of(payload, "text")), [payload])
