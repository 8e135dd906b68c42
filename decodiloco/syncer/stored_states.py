"""Finds snapshots of the state on the tape, newest first, and reads and validates them.

The digest on the tape only proves what a syncer stored. All readers go through this module, which
also checks the snapshot's run, position and rules version.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from itertools import count

from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.protocol.snapshot import decode_state
from decodiloco.protocol.state import RunState
from decodiloco.rules_versions import check_rules
from decodiloco.store.blobs import BlobStore, read_small
from decodiloco.store.keys import snapshot_key
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.events import SnapshotStored
from streams.manifest import Manifest
from streams.tape import BATCH_MAX, Tape

READS_MAX = 100
"""Limit of the backward search for a snapshot, in reads of BATCH_MAX records."""

SNAPSHOTS_TRIED_MAX = 3
"""Snapshots that are tried before the tape is folded from its start."""

UNUSABLE = "a snapshot cannot be used"

Warn = Callable[[str], None]


def read_snapshot(
    store: BlobStore, opening: Opening, position: int, manifest: Manifest
) -> RunState:
    """The state that a snapshot of this position holds.

    Raises BlobMissing or BlobCorrupt for one that cannot be used, RulesUnknown for other rules.
    """
    key = snapshot_key(opening.run.name, position, manifest)
    state = decode_state(opening, read_small(store, key, manifest))
    if state.run != opening.run.name:
        raise BlobCorrupt(f"blob {key}: it is of run {state.run}")
    if state.position != position:
        raise BlobCorrupt(f"blob {key}: it is of position {state.position}, expected {position}")
    check_rules(state.rules, f"blob {key}")
    return state


def read_event_snapshot(store: BlobStore, opening: Opening, envelope: Envelope) -> RunState:
    """Reads the snapshot of a SnapshotStored event, which it must precede.

    Raises as `read_snapshot` does.
    """
    event = envelope.event
    assert isinstance(event, SnapshotStored)
    if event.position >= envelope.position:
        raise BlobCorrupt(
            f"position {envelope.position} names a snapshot of position {event.position}, which "
            "does not precede it"
        )
    return read_snapshot(store, opening, event.position, event.manifest)


async def newest_stored_state(
    tape: Tape, store: BlobStore, opening: Opening, end: int, first: int, warn: Warn
) -> RunState | None:
    """The state of the newest usable snapshot of a position before `first`, or None.

    Searches the records up to position `end`, and calls `warn` for each unusable snapshot.
    """
    tries = count(1)
    async for envelope in _snapshot_events_backwards(tape, end):
        event = envelope.event
        assert isinstance(event, SnapshotStored)
        if event.position >= first:
            continue
        try:
            return await asyncio.to_thread(read_event_snapshot, store, opening, envelope)
        except (BlobMissing, BlobCorrupt) as error:
            warn(f"{UNUSABLE}: {error}")
        if next(tries) == SNAPSHOTS_TRIED_MAX:
            return None
    return None


async def _snapshot_events_backwards(tape: Tape, end: int) -> AsyncIterator[Envelope]:
    """SnapshotStored records up to position `end`, newest first."""
    for _ in range(READS_MAX):
        if end <= 0:
            return
        start = max(0, end - BATCH_MAX)
        for envelope in reversed(await tape.read(start, end - start)):
            if isinstance(envelope.event, SnapshotStored):
                yield envelope
        end = start
