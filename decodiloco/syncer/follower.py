"""Follows the tape, folds each record, and remembers when it arrived.

Leader and standby do the same: a leader's own events reach its state when they are read back.

`newest_stored_state` finds snapshots on the tape, newest first, and reads and validates them. The
digest on the tape only proves what a syncer stored. All readers go through this module, which also
checks the snapshot's run, position and rules version.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing, suppress
from itertools import count

from decodiloco.connect.backends import Backends
from decodiloco.errors import BlobCorrupt, BlobMissing, Disagreement
from decodiloco.protocol.draft_events import PlannedRecord
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import decode_state, state_digest
from decodiloco.protocol.state import RunState
from decodiloco.rules_versions import check_rules
from decodiloco.store.blobs import BlobStore, read_small
from decodiloco.store.keys import snapshot_key
from decodiloco.store.run.opening import Opening
from decodiloco.store.run.stored_opening import read_opening
from streams.envelope import Envelope
from streams.errors import UsageError
from streams.events import FragmentMerged, RunOpened, SnapshotStored, SyncerTookOver
from streams.manifest import Manifest
from streams.tape import BATCH_MAX, Tape

READS_MAX = 100
"""Limit of the backward search for a snapshot, in reads of BATCH_MAX records."""

SNAPSHOTS_TRIED_MAX = 3
"""Snapshots that are tried before the tape is folded from its start."""

UNUSABLE = "a snapshot cannot be used"

Warn = Callable[[str], None]


class TapeFollower:
    """Keeps a state up to date with the tape and wakes the tasks that wait for it."""

    def __init__(self, backends: Backends, state: RunState) -> None:
        self.state = state
        self._backends = backends
        self._planned: dict[bytes, RunState] = {}
        self._folded_at: dict[int, float] = {}
        self._last_record_at = asyncio.get_running_loop().time()
        self._changed = asyncio.Event()

    async def follow(self, observe: Callable[[Envelope], None] = lambda _: None) -> None:
        """Folds until cancelled. Raises Corrupt at a record that does not fit the state."""
        loop = asyncio.get_running_loop()
        async for envelope in self._backends.tape.follow(self.state.position):
            self.state = self._fold(envelope)
            observe(envelope)
            self._last_record_at = self._folded_at[envelope.position] = loop.time()
            self._trim_folded_at()
            self.notify()

    def expect(self, batch: Sequence[PlannedRecord]) -> None:
        """Caches the states of the leader's next batch, so that it is not folded twice.

        Replaces the previous batch.
        """
        self._planned = {record.envelope.digest: record.state for record in batch}

    def notify(self) -> None:
        """Wakes all waiters, once however often it is called in one turn of the event loop."""
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def wait_for_position(self, position: int) -> None:
        while self.state.position < position:
            await self._changed.wait()

    async def wait_for_change(self, seconds_max: float) -> None:
        """Waits for the next `notify`, at most `seconds_max`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, seconds_max)):
                await self._changed.wait()

    def folded_at(self, position: int, otherwise: float) -> float:
        """Event loop time at which a position was folded; `otherwise` if unknown."""
        return self._folded_at.get(position, otherwise)

    def idle_seconds(self) -> float:
        """Seconds since the last record."""
        return asyncio.get_running_loop().time() - self._last_record_at

    def _fold(self, envelope: Envelope) -> RunState:
        """Folds a record, or takes the state that `expect` cached for it.

        A digest covers the record and all before it, so a cached state is right if the digest
        matches and the record follows our last.
        """
        cached = self._planned.pop(envelope.digest, None)
        if cached is not None and envelope.previous == self.state.digest:
            return cached
        return fold_checked(self.state, envelope)

    def _trim_folded_at(self) -> None:
        if len(self._folded_at) > 20_000:
            for position in sorted(self._folded_at)[:10_000]:
                del self._folded_at[position]


def fold_checked(state: RunState, envelope: Envelope) -> RunState:
    """Folds a record after checking its rules version or state digest, if it has either."""
    event = envelope.event
    if isinstance(event, SyncerTookOver):
        check_rules(event.rules, f"run {state.run}, position {envelope.position}")
    if isinstance(event, FragmentMerged) and event.state_digest != state_digest(state):
        raise Disagreement(
            f"run {state.run}, position {envelope.position}: the writer's state differs from the "
            "one replayed here; compare with `decodiloco verify`"
        )
    return fold(state, envelope)


async def catch_up(backends: Backends) -> RunState:
    """The state at the tape's end, folded from the newest usable snapshot or the start."""
    first = await backends.tape.read(0, 1)
    if not first or not isinstance(first[0].event, RunOpened):
        raise UsageError(f"run {backends.tape.run} does not exist yet: run `decodiloco open` first")
    opening = await asyncio.to_thread(read_opening, backends.store, first[0].event)
    last = await backends.tape.last()
    state = await newest_stored_state(
        backends.tape,
        backends.store,
        opening,
        last,
        last + 1,
        backends.host.logger("syncer").warning,
    )
    state = state or initial_state(opening)
    if state.position < last:
        async with aclosing(backends.tape.follow(state.position)) as records:
            async for envelope in records:
                state = fold_checked(state, envelope)
                if state.position >= last:
                    break
    return state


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
