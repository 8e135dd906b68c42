"""Refuses a tape that is behind its store: an old copy, or an empty one.

A running process notices lost events by the last record that it read. A process that starts has
read none, so it asks the store.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial

from decodiloco.config import TimesConfig
from decodiloco.config.times import own_heartbeat_seconds_max
from decodiloco.connect.backends import Backends
from decodiloco.connect.tape_evidence import (
    Evidence,
    TapeEnd,
    find_evidence,
    key_after_opening,
)
from decodiloco.errors import StoreDenied, StoreUnreachable, TapeBehind, TapeLost
from decodiloco.store.blobs import BlobStore
from streams.errors import ServerUnreachable, StreamMissing
from streams.events import RoundOpened
from streams.tape import BATCH_MAX, Tape, read_existing

TAPE_RECHECK_SECONDS = 0.2  # for a tape that is behind the store; then: it is read again
RECHECKS = 4  # a deposed stream leader may still answer for a moment, with old data
FIRST_READ_RECORDS = 32
READS_MAX = 100
# For a watched tape that stands still, doubled each time; then: it is compared with the store.
TAPE_STILL_SECONDS = 60.0
GAP_LOOKS = 3  # after so many missed looks, events may have been written and lost unseen


async def check_tape(backends: Backends, may_read_archive: bool = False) -> int:
    """Raises TapeBehind or TapeLost if the store proves events that the tape does not have.

    Raises ChainBroken if the tape has lost its beginning. A run that was never created passes. So
    does a region's copy of the tape, which may lag for any time: the syncers check the original.
    Returns the last position that was compared, or 0.
    """
    if backends.connections:
        from streams.nats.provision import has_mirror  # the client loads only where it is used

        if await has_mirror(backends.connections[0], backends.tape.run):
            return 0
    return await compare_with_store(backends.tape, backends.store, may_read_archive)


async def compare_with_store(tape: Tape, store: BlobStore, may_read_archive: bool) -> int:
    """Raises TapeLost or TapeBehind if blobs in the store prove events that the tape lacks.

    Returns the tape's last position, or 0 for a run that was never created.
    """
    if not await last_position(tape):
        key = await asyncio.to_thread(key_after_opening, store, tape.run)
        if key is None:
            return 0
        # That blob proves the first event. The tape is lost if it stays empty.
        if await _end_behind(tape, Evidence(position=1, round=0, archived=0)):
            raise await asyncio.to_thread(_lost_error, store, tape.run, key, may_read_archive)
    await read_existing(tape, 0, 1)  # raises ChainBroken if the first record is gone
    end = await read_end(tape)
    find = partial(find_evidence, store, tape.run, end, may_read_archive)
    # Any proof will do here. Only the error's text needs the full search for the latest one.
    evidence = await asyncio.to_thread(find, searches=False)
    if evidence.is_beyond(end):
        behind = await _end_behind(tape, evidence)
        if behind:
            raise _behind_error(store, tape.run, behind, await asyncio.to_thread(find))
    return end.position


async def last_position(tape: Tape) -> int:
    """The tape's last position; 0 also if its stream does not exist."""
    try:
        return await tape.last()
    except StreamMissing:
        return 0


async def read_end(tape: Tape) -> TapeEnd:
    """The tape's last position and the last round that was opened on it.

    It reads backwards to a RoundOpened event, which all roles may see. The round is 0 if there is
    none, and None if READS_MAX reads do not reach one.
    """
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
    """Returns the tape's end if it stays before what the store proves in several reads, else None.

    `evidence` was collected before these reads, so the tape of a healthy run has reached it, even
    if the run is still growing.
    """
    for attempt in range(RECHECKS):
        if attempt:
            await asyncio.sleep(TAPE_RECHECK_SECONDS)
        end = await read_end(tape)
        if not evidence.is_beyond(end):
            return None
    return end


def _behind_error(store: BlobStore, run: str, end: TapeEnd, evidence: Evidence) -> TapeBehind:
    """The error for a tape that is an old copy, with the ways to recover."""
    round_ = "" if end.round is None else f" in round {end.round}"
    restore = "recover the archived events with `decodiloco restore --replace`, "
    return TapeBehind(
        f"run {run}: the tape is an old copy. It ends at position {end.position}{round_}, but "
        f"{store.url} proves that the run reached {evidence}. Stop the run's processes. Then start "
        f"NATS on its newest data, {restore if evidence.archived else ''}or give up all training "
        f"after position {end.position} with `decodiloco restore --give-up-lost-events`"
    )


def _lost_error(store: BlobStore, run: str, key: str, may_read: bool) -> TapeLost:
    """The error for a run with blobs, such as `key`, but no tape."""
    evidence = find_evidence(store, run, TapeEnd(position=0, round=0), may_read)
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
        """Records the tape's last position, and schedules its next comparison with the store.

        A tape that stands still is compared after TAPE_STILL_SECONDS, then at doubling intervals.
        Call this after each poll of the tape, unless a due comparison has failed.
        """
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

    Create it after a check.
    """

    def __init__(
        self, backends: Backends, times: TimesConfig, listened_seconds: Callable[[], float]
    ) -> None:
        """`listened_seconds` tells for how long the syncer has heard heartbeats without a gap."""
        self._backends = backends
        self._times = times
        self._listened_seconds = listened_seconds
        self._clock = asyncio.get_running_loop().time
        # When the tape was last compared with the store; a gap after that needs a new comparison.
        # It starts in the future, so that the wait for the first heartbeat does not count as a gap.
        self._checked_at = self._clock() + own_heartbeat_seconds_max(times)
        self._is_failing = False

    def delays_takeover(self) -> bool:
        """Whether a gap still awaits its check.

        That holds also while the store fails, when no leader could merge anyway.
        """
        return self._listened_seconds() < self._clock() - self._checked_at

    async def run(self) -> None:
        """Checks after each gap, until cancelled. Raises as `check_tape` does."""
        while True:
            await asyncio.sleep(self._times.heartbeat_seconds)
            if self.delays_takeover():
                await self._check()

    async def _check(self) -> None:
        """Checks that the tape has all events that the store proves, and notes when it did.

        If NATS or the store fails, no time is noted, so the check is repeated.
        """
        began = self._clock()
        try:
            await check_tape(self._backends, may_read_archive=True)
        except ServerUnreachable:
            return  # no warning: without NATS the syncer cannot write to a wrong tape either
        except (StoreUnreachable, StoreDenied) as error:
            if not self._is_failing:
                log = self._backends.host.logger("syncer")
                text = "cannot compare the tape with the store; retrying before any takeover"
                log.warning(text, error=str(error))
            self._is_failing = True
        else:
            self._checked_at = began
            self._is_failing = False
