"""The leader's part of retention: it raises the horizon, and deletes what the tape has released.

The *horizon* is the position of a snapshot. Blobs of earlier events are *released*, except those of
the events that it keeps, and a *sweep* deletes them. A fragment's *base* is the stored version from
which its kept versions are rebuilt.

Before it deletes anything, it archives the tape up to the event that allows it. A tape that is
restored from the archive therefore never needs a deleted blob, however far the archiver lags.

A run's *rules* are the version of the protocol that it was created with.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from typing import Any

from decodiloco.connect.archiver import ArchiveGuard
from decodiloco.connect.backends import Backends
from decodiloco.connect.run_connection import read_events
from decodiloco.errors import BlobCorrupt, BlobMissing, VersionLost
from decodiloco.merge.order import VersionName
from decodiloco.merge.storing import repair_version
from decodiloco.merge.versions import VersionReader
from decodiloco.protocol import draft_events
from decodiloco.protocol.commands import RaiseHorizon
from decodiloco.protocol.draft_events import EventDraft
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import encode_state
from decodiloco.protocol.state import RunState
from decodiloco.protocol.stored_versions import stored_of
from decodiloco.rules_versions import rules_of
from decodiloco.store.blobs import BlobStore, put_small
from decodiloco.store.keys import prefixes_of, report_key, snapshot_key
from decodiloco.store.run.inventory import Inventory
from decodiloco.store.run.named_blobs import blobs_named_by
from decodiloco.store.run.retention import (
    OlderStates,
    PositionedBlobEvent,
    RetainedVersions,
    abandoned_deltas,
    positions_kept,
)
from decodiloco.store.run.sweep import delete_blobs, read_blob_events
from decodiloco.syncer.stored_states import read_snapshot
from streams.event_parts import KEPT_MAX
from streams.manifest import manifest_of
from streams.tape import BATCH_MAX, read_existing

InThread = Callable[[Callable[[], Any]], Awaitable[Any]]


class RetentionJobs:
    """The jobs that raise the horizon and delete blobs. Each can be interrupted and repeated.

    `check` is called before each deletion, and may raise to stop the job.
    """

    def __init__(
        self,
        backends: Backends,
        in_thread: InThread = asyncio.to_thread,
        check: Callable[[], None] = lambda: None,
    ) -> None:
        self._tape = backends.tape
        self._store = backends.store
        self._archive = ArchiveGuard(backends.tape, backends.store)
        self._in_thread = in_thread
        self._check = check
        self._host = backends.host
        self._read_back: dict[int, int] = {}  # by fragment, the last checked stored version
        self._inventory: Inventory | None = None  # the run's blobs; see `inventory_at`

    async def raise_horizon(self, state: RunState, command: RaiseHorizon) -> EventDraft:
        """Checks what replaces the older blobs, and lists the events to keep.

        Raises BlobMissing or BlobCorrupt if a blob does not match its manifest.
        """
        events = await self.events_up_to(state, command.position)
        inventory = await self.inventory_at(state)
        at_horizon = await self._state_of_next_horizon(state)
        await self._in_thread(partial(self._check_bases, state, at_horizon, inventory))
        work = partial(_raise_horizon, at_horizon, state, command, events, inventory)
        draft: EventDraft = await self._in_thread(work)
        return draft

    async def sweep(self, state: RunState) -> tuple[int, int]:
        """Deletes what the horizon has released. Returns the blobs and bytes for `StoreSwept`."""
        horizon = state.retention.horizon
        assert horizon is not None
        inventory = await self.inventory_at(state)
        await self._archive.cover(state.position, state.position)
        await self._delete(inventory.released_keys())
        # Not counted: readers subtract StoreSwept from the sizes in events, and no event has these.
        listed = await self._in_thread(partial(self._store.keys, prefixes_of(state.run)["delta"]))
        unnamed = [key for key in listed if not inventory.names(key)]
        events = await read_blob_events(self._tape, (), horizon.after, horizon.position)
        ended = _ended_incarnations(state)
        await self._delete(abandoned_deltas(state.run, unnamed, events, horizon.position, ended))
        return inventory.released_size()

    async def delete_replaced(self, state: RunState, fragments: Iterable[int]) -> None:
        """Deletes the stored version of each fragment that its newest one has replaced."""
        for fragment in fragments:
            stored = stored_of(state, fragment)
            if stored.replaced is not None and state.keep_merges:
                await self._archive.cover(stored.newest_at, state.position)
                await self._delete([key for key, _ in blobs_named_by(state.run, stored.replaced)])

    async def events_up_to(self, state: RunState, position: int) -> list[PositionedBlobEvent]:
        """The events that a new horizon at this position may keep."""
        horizon = state.retention.horizon
        if horizon is None:
            return await read_blob_events(self._tape, (), 0, position)
        return await read_blob_events(self._tape, horizon.kept, horizon.position, position)

    async def inventory_at(self, state: RunState) -> Inventory:
        """The inventory of the run's blobs, brought up to this state's position.

        The first call reads the whole tape, and later ones only what is new.
        """
        if self._inventory is None:
            self._inventory = Inventory(state.run, state.config.retention.checkpoints_kept)
        inventory = self._inventory
        while inventory.position < state.position:
            count = min(BATCH_MAX, state.position - inventory.position)
            for envelope in await read_existing(self._tape, inventory.position, count):
                inventory.add(envelope)
        return inventory

    async def _state_of_next_horizon(self, state: RunState) -> RunState:
        """The state at the snapshot that becomes the next horizon."""
        snapshot = state.retention.next
        assert snapshot is not None
        position = snapshot.position
        try:
            read = partial(read_snapshot, self._store, state.opening, position, snapshot.manifest)
            at_horizon: RunState = await self._in_thread(read)
        except BlobMissing:
            # A run that was restored to an earlier position may have lost the snapshot. It is
            # folded from the tape and stored again.
            at_horizon = initial_state(state.opening)
            async for envelope in read_events(self._tape, position):
                at_horizon = fold(at_horizon, envelope)
            payload = encode_state(at_horizon)
            if manifest_of(payload) != snapshot.manifest:
                raise
            key_of = partial(snapshot_key, state.run, position)
            await self._in_thread(partial(put_small, self._store, key_of, payload))
        return at_horizon

    def _check_bases(self, state: RunState, at_horizon: RunState, inventory: Inventory) -> None:
        """Reads back each stored version that replaces older deltas, while these can repair it."""
        initial = initial_state(state.opening)
        for fragment, number in enumerate(at_horizon.versions):
            version = at_horizon.version_name(fragment)
            base = inventory.base_version(fragment, number)
            if base == initial.versions[fragment]:
                _check_sizes(self._store, initial.version_name(fragment))
            elif not rules_of(state.rules).rebuilds_versions:
                _check_sizes(self._store, version)
            elif self._read_back.get(fragment) != base:
                self._repair(state, version, base)
                self._read_back[fragment] = base

    def _repair(self, state: RunState, version: VersionName, base: int) -> None:
        """Checks the stored version `base` of this fragment, and stores it again if it is damaged.

        One that cannot be rebuilt does not stop retention, if a newer version is stored.
        """
        versions = VersionReader(self._store, host=self._host)
        try:
            repair_version(versions.ancestor(version, base), versions)
        except VersionLost as error:
            newest = stored_of(state, version.fragment).newest
            if newest is None or newest.version <= base:
                raise
            self._host.logger("syncer").warning("the oldest kept states are lost", error=str(error))

    async def _delete(self, keys: list[str]) -> None:
        await self._in_thread(partial(delete_blobs, self._store, keys, self._check))


def _raise_horizon(
    at_horizon: RunState,
    state: RunState,
    command: RaiseHorizon,
    events: Collection[PositionedBlobEvent],
    inventory: Inventory,
) -> EventDraft:
    """The draft of HorizonRaised, with the events below the horizon whose blobs are kept."""
    snapshot = state.retention.next
    assert snapshot is not None and snapshot.position == command.position
    retained = RetainedVersions(frozenset(at_horizon.offers), at_horizon.versions, state.versions)
    kept = positions_kept(events, command.position, retained)
    older = OlderStates(events, command.position, state.opening.versions, inventory.bytes_to_keep)
    kept = with_older_states(kept, state, older, state.step)
    if len(kept) > KEPT_MAX:
        advice = "; free some with `decodiloco retain --unpin MERGE`" if command.pins else ""
        raise BlobCorrupt(
            f"{len(kept)} events below position {command.position} still need their blobs; "
            f"a horizon can keep at most {KEPT_MAX}{advice}"
        )
    return draft_events.from_horizon(command, snapshot.manifest, kept)


def _check_sizes(store: BlobStore, version: VersionName) -> None:
    """Raises BlobMissing unless the store has all blobs of this version in their full size."""
    blobs = dict(version.state_blobs)
    if version.report:
        blobs[report_key(version.run, version.round, version.report)] = version.report
    for key, manifest in blobs.items():
        if store.size(key) != manifest.bytes:
            raise BlobMissing(f"blob {key}, which the new horizon needs, is missing or incomplete")


def with_older_states(
    needed: tuple[int, ...], state: RunState, older: OlderStates, step: int
) -> tuple[int, ...]:
    """All positions that a horizon keeps if it is raised at merge `step`."""
    if not rules_of(state.rules).can_be_steered:
        return needed
    best = state.retention.best
    return older.added_to(needed, state.config.retention, best[0] if best else None, step)


def _ended_incarnations(state: RunState) -> dict[str, int]:
    """By learner, the position up to which its incarnations have ended. A lost one may return."""
    ended = {}
    for name, learner in state.learners.items():
        has_ended = learner.status in ("left", "quarantined")
        ended[name] = learner.incarnation if has_ended else learner.incarnation - 1
    return ended
