"""Starts a follower at the opening or at a snapshot, and stops it on a signal."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from decodiloco.process.signals import handled_signals
from decodiloco.store.blobs import BlobStore
from decodiloco.syncer.stored_snapshot import newest_stored_state
from replay.errors import NotReached
from replay.state.rebuild import opening_event, read_opening
from replay.tape.source import TapeSource
from replay.verify.shadow import ShadowSyncer
from streams.events import RunOpened
from streams.tape import BATCH_MAX, Tape

CLIENT = "replay follow"


async def open_blobs(tape: Tape, source: TapeSource) -> tuple[BlobStore, RunOpened]:
    """Opens the run's store, using the tape's first record. The caller closes it."""
    records = await tape.read(0, 1)
    opened = opening_event(records[0] if records else None, source)
    return await asyncio.to_thread(source.open_store, opened), opened


async def parse_first(tape: Tape, start: str) -> int:
    """The position that `--from` means; `now` is the next one that will be written."""
    last = await tape.last()
    if start == "now":
        return last + 1
    if not start.isdecimal() or not 1 <= int(start) <= 2**53:
        raise NotReached(f"--from {start!r}: expected a position >= 1, or now")
    if int(start) > last + 1:
        raise NotReached(f"--from {start}: the tape of run {tape.run} ends at position {last}")
    return int(start)


async def start_shadow(
    tape: Tape, store: BlobStore, opened: RunOpened, first: int, note: Callable[[str], None]
) -> ShadowSyncer:
    """A shadow syncer that checks blobs from position `first` on."""
    opening = await asyncio.to_thread(read_opening, store, opened)
    end = first + BATCH_MAX  # SnapshotStored comes a little after the snapshot's own position
    state = await newest_stored_state(tape, store, opening, end, first, note) if first > 1 else None
    if state is not None:
        note(
            f"beginning at the snapshot of position {state.position}, which is trusted; "
            f"blobs are checked from position {first} on"
        )
    return await asyncio.to_thread(ShadowSyncer, store, opening, state, first)


def stop_on_signal(stop: asyncio.Event) -> None:
    """Sets `stop` on the first termination signal."""
    loop = asyncio.get_running_loop()
    for number in handled_signals():
        loop.add_signal_handler(number, stop.set)
