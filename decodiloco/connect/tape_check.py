"""Refuses a tape that is behind its store: an old copy, or an empty one.

A running process notices lost events by the last record that it read. A process that starts has
read none, so it asks the store.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial

from decodiloco.config import TimesConfig
from decodiloco.config.times import TAPE_RECHECK_SECONDS, own_heartbeat_seconds_max
from decodiloco.connect.backends import Backends, Closable
from decodiloco.connect.evidence import Evidence, TapeEnd, find_evidence, key_after_opening
from decodiloco.errors import StoreDenied, StoreUnreachable, TapeBehind, TapeLost
from decodiloco.store.blobs import BlobStore
from streams.errors import ServerUnreachable, StreamMissing
from streams.events import RoundOpened
from streams.tape import BATCH_MAX, Tape, read_existing

RECHECKS = 4  # a deposed stream leader may still answer for a moment, with old data
FIRST_READ_RECORDS = 32
READS_MAX = 100


async def check_tape(backends: Backends, may_read_archive: bool = False) -> int:
    """Raises TapeBehind or TapeLost if the store proves events that the tape does not have.

    Raises ChainBroken if the tape has lost its beginning. A run that was never opened passes. So
    does a region's mirror, which may lag for any time: the syncers check the tape itself.
    Returns the last position that was compared, or 0.
    """
    if await _is_mirror(backends.connections, backends.tape.run):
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


async def _is_mirror(connections: Iterable[Closable], run: str) -> bool:
    for connection in connections:
        from streams.nats.connection import Connection  # the client loads only where it is used
        from streams.nats.provision import has_mirror

        if isinstance(connection, Connection):
            return await has_mirror(connection, run)
    return False


def _behind_error(store: BlobStore, run: str, end: TapeEnd, evidence: Evidence) -> TapeBehind:
    round_ = "" if end.round is None else f" in round {end.round}"
    restore = "recover the archived events with `decodiloco restore --replace`, "
    return TapeBehind(
        f"run {run}: the tape is an old copy. It ends at position {end.position}{round_}, but "
        f"{store.url} proves that the run reached {evidence}. Stop the run's processes. Then start "
        f"NATS on its newest data, {restore if evidence.archived else ''}or give up all training "
        f"after position {end.position} with `decodiloco restore --give-up-lost-events` "
        "(docs/how-to/restore.md)"
    )


def _lost_error(store: BlobStore, run: str, key: str, may_read: bool) -> TapeLost:
    evidence = find_evidence(store, run, TapeEnd(0, 0), may_read)
    proof = f"it reached {evidence}" if str(evidence) else f"blob {key}"
    if evidence.archived:
        found = f"has an archive in {store.url} ({proof}): recover it with `decodiloco restore`"
    else:
        found = (
            f"{store.url} holds a run of that name ({proof}), with no archive for `decodiloco "
            "restore`: check here.nats, or start NATS on the run's data"
        )
    return TapeLost(
        f"run {run} has no tape, but {found}. If `up` ran it, the tape is in its run folder: name "
        "that with --dir. To start over, choose another run.name"
    )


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
        """Whether a check is awaited. A failing store must not leave the run without a leader."""
        return self._is_due() and not self._is_failing

    async def run(self) -> None:
        """Checks after each gap, until cancelled. Raises as `check_tape` does."""
        while True:
            await asyncio.sleep(self._times.heartbeat_seconds)
            if self._is_due():
                await self._check()

    def _is_due(self) -> bool:
        return self._listened_seconds() < self._clock() - self._checked_at

    async def _check(self) -> None:
        began = self._clock()
        try:
            await check_tape(self._backends, may_read_archive=True)
        except ServerUnreachable:
            return  # nothing can be written either
        except (StoreUnreachable, StoreDenied) as error:
            if not self._is_failing:
                log = self._backends.host.logger("syncer")
                log.warning("cannot compare the tape with the store; retrying", error=str(error))
            self._is_failing = True
        else:
            self._checked_at, self._is_failing = began, False
