"""Refuses a tape that is behind its store: an old copy, or an empty one.

A running process notices lost events by the last record that it read. A process that starts has
read none, so it asks the store.

`find_evidence` says what a store's keys and recovery notes prove about a run's tape. It blocks, and
reads no tape. Only blobs that are written *after* an event was acknowledged are evidence. An
archive segment or a snapshot proves its position, and the report that is stored with each fragment
version proves that its round was opened. Deltas and checkpoints precede their events: they only
prove an opening.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from blake3 import blake3

from decodiloco.config import TimesConfig
from decodiloco.config.times import own_heartbeat_seconds_max
from decodiloco.connect.archive import read_longest
from decodiloco.connect.backends import Backends
from decodiloco.connect.numbered_keys import highest_keys, number_of
from decodiloco.errors import BlobCorrupt, StoreDenied, StoreUnreachable, TapeBehind, TapeLost
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import prefixes_of, recovery_key
from streams.errors import Corrupt, ServerUnreachable, StreamMissing
from streams.events import RoundOpened
from streams.manifest import manifest_of
from streams.segment import RECORDS_MAX
from streams.tape import BATCH_MAX, Tape, read_existing

TAPE_RECHECK_SECONDS = 0.2  # for a tape that is behind the store; then: it is read again
RECHECKS = 4  # a deposed stream leader may still answer for a moment, with old data
FIRST_READ_RECORDS = 32
READS_MAX = 100
# For a watched tape that stands still, doubled each time; then: it is compared with the store.
TAPE_STILL_SECONDS = 60.0
GAP_LOOKS = 3  # after so many missed looks, events may have been written and lost unseen

KINDS_AFTER_OPENING = ("archive", "report", "snapshot", "recovery", "checkpoint", "delta")

_NOTE_NAME = re.compile(r"([0-9]+)-([0-9]+)-([0-9]+)-([0-9]+)-[0-9a-f]{16}")

PAGE_KEYS = 1000


async def check_tape(backends: Backends, may_read_archive: bool = False) -> int:
    """Raises TapeBehind or TapeLost if the store proves events that the tape does not have.

    Raises ChainBroken if the tape has lost its beginning. A run that was never created passes. So
    does a region's mirror, which may lag for any time: the syncers check the tape itself.
    Returns the last position that was compared, or 0.
    """
    if backends.connections:
        from streams.nats.provision import has_mirror  # the client loads only where it is used

        if await has_mirror(backends.connections[0], backends.tape.run):
            return 0
    return await compare_with_store(backends.tape, backends.store, may_read_archive)


async def compare_with_store(tape: Tape, store: BlobStore, may_read_archive: bool) -> int:
    """`check_tape` for a tape that is no mirror."""
    if not await last_position(tape):
        key = await asyncio.to_thread(key_after_opening, store, tape.run)
        if key is None:
            return 0
        if await _end_behind(tape, Evidence(1, 0, 0)):
            raise await asyncio.to_thread(_lost_error, store, tape.run, key, may_read_archive)
    await read_existing(tape, 0, 1)
    end = await read_end(tape)
    find = partial(find_evidence, store, tape.run, end, may_read_archive)
    evidence = await asyncio.to_thread(find, searches=False)
    if evidence.is_beyond(end) and (behind := await _end_behind(tape, evidence)):
        raise _behind_error(store, tape.run, behind, await asyncio.to_thread(find))
    return end.position


async def last_position(tape: Tape) -> int:
    """The tape's last position; 0 also if its stream does not exist."""
    try:
        return await tape.last()
    except StreamMissing:
        return 0


async def read_end(tape: Tape) -> TapeEnd:
    """Reads backwards to the last RoundOpened, which is in every reader's part of the tape."""
    stop = last = await last_position(tape)
    for reads in range(READS_MAX):
        if not stop:
            return TapeEnd(last, 0)
        start = max(0, stop - (BATCH_MAX if reads else FIRST_READ_RECORDS))
        for record in reversed(await tape.read(start, stop - start)):
            if isinstance(record.event, RoundOpened):
                return TapeEnd(last, record.event.round)
        stop = start
    return TapeEnd(last, None)


async def _end_behind(tape: Tape, evidence: Evidence) -> TapeEnd | None:
    """The tape's end if it stays behind. A live tape that is read after the store never does."""
    for attempt in range(RECHECKS):
        if attempt:
            await asyncio.sleep(TAPE_RECHECK_SECONDS)
        end = await read_end(tape)
        if not evidence.is_beyond(end):
            return None
    return end


def _behind_error(store: BlobStore, run: str, end: TapeEnd, evidence: Evidence) -> TapeBehind:
    round_ = "" if end.round is None else f" in round {end.round}"
    restore = "recover the archived events with `decodiloco restore --replace`, "
    return TapeBehind(
        f"run {run}: the tape is an old copy. It ends at position {end.position}{round_}, but "
        f"{store.url} proves that the run reached {evidence}. Stop the run's processes. Then start "
        f"NATS on its newest data, {restore if evidence.archived else ''}or give up all training "
        f"after position {end.position} with `decodiloco restore --give-up-lost-events`"
    )


def _lost_error(store: BlobStore, run: str, key: str, may_read: bool) -> TapeLost:
    evidence = find_evidence(store, run, TapeEnd(0, 0), may_read)
    proof = f"the run reached {evidence}" if str(evidence) else f"blob {key}"
    if evidence.archived:
        found = (
            f"has an archive in {store.url} ({proof}): recover it with `decodiloco restore`, for a "
            "run of `up` as `decodiloco restore FOLDER --local`"
        )
    else:
        found = (
            f"{store.url} holds a run of that name ({proof}), with no archive for `decodiloco "
            "restore`: check here.nats, or start NATS on the run's data"
        )
    return TapeLost(
        f"run {run} has no tape, but {found}. If `up` ran it in another folder, name that with "
        "--dir. To start over, choose another run.name"
    )


class ComparisonSchedule:
    """When a process that looks at the tape's end every `look_seconds` must also ask the store.

    That is at the start, after a gap between its looks, and if the tape is shorter than it was.
    Events may also be written and lost between two looks. No syncer continues such a tape, so one
    that stands still is compared too, at doubling intervals.
    """

    def __init__(self, look_seconds: float) -> None:
        self._gap_seconds = GAP_LOOKS * look_seconds
        self._last = 0
        self._looked_at = -math.inf
        self._moved_at = 0.0
        self._due_at = 0.0

    def is_due(self, last: int, now_seconds: float) -> bool:
        """Whether to compare a tape that ends at this position."""
        has_gap = now_seconds - self._looked_at >= self._gap_seconds
        stands_still = last == self._last and now_seconds >= self._due_at
        return has_gap or last < self._last or stands_still

    def note_look(self, last: int, now_seconds: float) -> None:
        """Call it after each look, unless a comparison was due and has failed."""
        if last != self._last:
            self._moved_at = now_seconds
            self._due_at = now_seconds + TAPE_STILL_SECONDS
        elif now_seconds >= self._due_at:
            still_seconds = now_seconds - self._moved_at
            self._due_at = now_seconds + still_seconds
        self._last = last
        self._looked_at = now_seconds


class TapeWatch:
    """Compares the tape with the store again whenever a syncer was paused or cut off.

    It may have missed all events after a backup, and then finds its own last record in the old
    copy.

    Create it after a check. `listened_seconds` is the time since the last gap in heartbeats.
    """

    def __init__(
        self, backends: Backends, times: TimesConfig, listened_seconds: Callable[[], float]
    ) -> None:
        self._backends = backends
        self._times = times
        self._listened_seconds = listened_seconds
        self._clock = asyncio.get_running_loop().time
        # The wait for the first heartbeat is no gap.
        self._checked_at = self._clock() + own_heartbeat_seconds_max(times)
        self._is_failing = False

    def delays_takeover(self) -> bool:
        """Whether a check is due. Also while the store fails, when no leader could merge."""
        return self._listened_seconds() < self._clock() - self._checked_at

    async def run(self) -> None:
        """Checks after each gap, until cancelled. Raises as `check_tape` does."""
        while True:
            await asyncio.sleep(self._times.heartbeat_seconds)
            if self.delays_takeover():
                await self._check()

    async def _check(self) -> None:
        began = self._clock()
        try:
            await check_tape(self._backends, may_read_archive=True)
        except ServerUnreachable:
            return  # nothing can be written either
        except (StoreUnreachable, StoreDenied) as error:
            if not self._is_failing:
                log = self._backends.host.logger("syncer")
                text = "cannot compare the tape with the store; retrying before any takeover"
                log.warning(text, error=str(error))
            self._is_failing = True
        else:
            self._checked_at = began
            self._is_failing = False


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
    """A key that proves that the run was created. An interrupted `open` leaves none."""
    for kind in KINDS_AFTER_OPENING:
        limit = PAGE_KEYS if kind == "checkpoint" else 1
        for key in store.keys_after(prefixes_of(run)[kind], "", limit):
            if limit == 1 or not key.rpartition("/")[2].startswith("0-"):  # a fork's are older
                return key
    return None


def find_evidence(
    store: BlobStore, run: str, end: TapeEnd, may_read: bool, searches: bool = True
) -> Evidence:
    """What the store proves beyond `end`, apart from what a recovery has given up.

    Every role may list keys. With `may_read`, the newest segment and recovery note are read too.
    Without `searches`, any later round will do: a search would chase the end of a live run.
    """
    prefixes = prefixes_of(run)
    note = newest_note(store, run)
    position = end.position
    round_ = end.round or 0
    given_up: Collection[str] = ()
    if note.snapshot > position or note.round > round_:
        given_up = read_given_up_keys(store, note) if may_read else ()
        if not given_up:  # lost and new blobs cannot be told apart
            position = max(position, note.snapshot)
            round_ = max(round_, note.round)
    snapshot = highest_keys(store, prefixes["snapshot"], position, given_up).number
    merged = 0
    if end.round is not None:
        merged = highest_keys(store, prefixes["report"], round_, given_up, searches).number
    archived = _archive_end(store, run, end.position, may_read)
    resumed = note.position if note.position > end.position else 0
    return Evidence(max(snapshot, archived, resumed), merged, archived)


def _archive_end(store: BlobStore, run: str, position: int, may_read: bool) -> int:
    """The last archived position if it is after `position`, otherwise 0."""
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
    """All zeros for a run that was never recovered."""
    prefix = prefixes_of(run)["recovery"]
    newest = RecoveryNote()
    for key in store.keys_after(prefix, "", PAGE_KEYS):
        if match := _NOTE_NAME.fullmatch(key, len(prefix)):
            number, position, snapshot, round_ = map(int, match.groups())
            newest = max(newest, RecoveryNote(number, position, snapshot, round_, key))
    return newest


def read_given_up_keys(store: BlobStore, note: RecoveryNote) -> frozenset[str]:
    """The keys in a note; none if these credentials may not read it. Raises BlobCorrupt."""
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
    """Gives up the snapshots after a position and the reports after a round. Lists them all."""
    prefixes = prefixes_of(run)
    before = newest_note(store, run)
    keys: list[str] = []
    numbers = [before.number + 1, position]
    for prefix, floor in ((prefixes["snapshot"], position), (prefixes["report"], round_)):
        lost = [key for key in store.keys(prefix) if number_of(key, prefix) > floor]
        numbers.append(max((number_of(key, prefix) for key in lost), default=0))
        keys += lost
    if keys or before.key:
        payload = "\n".join(keys).encode() + b"\n"
        store.put(recovery_key(run, numbers, manifest_of(payload, "text")), [payload])
