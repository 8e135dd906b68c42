"""Raises the horizon, and finds what the tape has let go. `deletion` deletes it.

The leading syncer runs these jobs, and `retain --shrink` does for a finished run. Each can be
interrupted and repeated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from functools import partial

from decodiloco.config import RetentionConfig
from decodiloco.connect.backends import Backends
from decodiloco.connect.run_connection import read_events
from decodiloco.connect.tape_cache import InThread
from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.merge.order import VersionName
from decodiloco.merge.versions import VersionReader
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.rounds import version_made_by
from decodiloco.protocol.snapshot import decode_state, encode_state
from decodiloco.protocol.state import FragmentVersion, Horizon, RunState, SnapshotReference
from decodiloco.protocol.stored_versions import stored_of
from decodiloco.retention.deletion import Deleter, Deletion
from decodiloco.retention.inventory import Inventory, Release
from decodiloco.retention.plan import plan_horizon, wanted_retention
from decodiloco.retention.saved_inventory import SavedInventory
from decodiloco.store.blobs import put_small, read_small
from decodiloco.store.keys import origin_of_delta, prefixes_of, snapshot_key
from decodiloco.store.run.named_blobs import blobs_named_by
from streams.event_parts import KEPT_MAX
from streams.events import DeltaOffered, DeltaRefused, FragmentMerged, HorizonRaised, VersionStored
from streams.manifest import manifest_of
from streams.tape import read_existing

LAG_EVENTS_MIN = 1000  # a smaller backlog is not worth a warning
_WRONG_STEP_REASONS = ("counters", "unknown incarnation")  # such a refusal proves no step


class RetentionJobs:
    """The jobs of one writer of the tape. `in_thread` and `check` are those of `Deleter`."""

    def __init__(
        self,
        backends: Backends,
        in_thread: InThread = asyncio.to_thread,
        check: Callable[[], None] = lambda: None,
    ) -> None:
        self.deleter = Deleter(backends, in_thread, check)
        self.saved = SavedInventory(backends, in_thread)
        self._tape = backends.tape
        self._store = backends.store
        self._host = backends.host
        self._in_thread = in_thread
        self._inventory: Inventory | None = None  # see `inventory_at`
        self._raise_began_at = 0  # the tape's end when the work on the newest horizon began
        self._backlog_events = 0  # how much more was recorded during that work than it covered
        self._is_lagging = False

    async def raise_horizon(
        self, state: RunState, retention: RetentionConfig | None = None
    ) -> HorizonRaised:
        """The event for the next horizon, with the run's own settings or these.

        Raises as `Deleter.secure` does, so that the tape gives up nothing that cannot be deleted.
        """
        snapshot = state.retention.next
        assert snapshot is not None
        self._raise_began_at = state.position
        inventory = await self.inventory_at(state)
        at_horizon = await self._read_snapshot(state, snapshot)
        plan = partial(plan_horizon, inventory, snapshot.position, at_horizon.offers)
        retention = retention or wanted_retention(state)
        kept = await self._in_thread(partial(plan, retention, len(state.fragments), state.step))
        if len(kept) > KEPT_MAX:
            advice = "; free some with `decodiloco retain --unpin MERGE`" if retention.pins else ""
            raise BlobCorrupt(
                f"{len(kept)} events below position {snapshot.position} still need their blobs; "
                f"a horizon can keep at most {KEPT_MAX}{advice}"
            )
        deletion = await self.deletion_of(state, inventory.release_by(snapshot.position, kept))
        # Nothing can repair the initial versions, but their loss must not go unnoticed.
        on_initial = [
            at_horizon.version_name(fragment)
            for fragment, version in enumerate(at_horizon.versions)
            if not inventory.has_stored_base(fragment, version)
        ]
        exposed = [*deletion.exposed, *on_initial]
        await self.deleter.secure(state, deletion._replace(exposed=exposed))
        return HorizonRaised(position=snapshot.position, snapshot=snapshot.manifest, kept=kept)

    async def sweep(self, state: RunState) -> tuple[int, int]:
        """Deletes what the horizon has released. Returns the blobs and bytes for `StoreSwept`."""
        horizon = state.retention.horizon
        assert horizon is not None
        inventory = await self.inventory_at(state)
        deletion = await self.deletion_of(state, inventory.released())
        abandoned = await self._abandoned_deltas(state, horizon, inventory)
        await self.deleter.delete(state, deletion._replace(keys=[*deletion.keys, *abandoned]))
        began_at = self._raise_began_at or state.position  # another leader may have raised it
        self._note_backlog(await self._tape.last() - began_at, horizon)
        # Readers subtract these from the sizes in events, and no event has the abandoned deltas.
        return inventory.released_size()

    async def delete_replaced(self, state: RunState, fragments: Iterable[int]) -> None:
        """Deletes the stored version of each fragment that its newest one has replaced."""
        horizon = state.retention.horizon
        for fragment in fragments:
            stored = stored_of(state, fragment)
            is_left_to_sweep = horizon and 0 < stored.newest_merged_at <= horizon.position
            if stored.replaced is None or not state.keep_merges or is_left_to_sweep:
                continue
            assert stored.newest is not None
            keys = [key for key, _ in blobs_named_by(state.run, stored.replaced)]
            exposed = []
            if _may_carry_kept_state(state, stored.replaced, stored.newest):
                exposed.append(await self._name_of(state, stored.replaced))
            await self.deleter.delete(state, Deletion(keys, stored.newest_at, exposed))

    async def inventory_at(self, state: RunState) -> Inventory:
        """The inventory of the run's blobs, brought up to this state's position.

        It reads only what is new since the last call, or since this machine's saved copy.
        """
        if self._inventory is None:
            self._inventory = await self.saved.resume(state)
        async for envelope in read_events(self._tape, state.position, self._inventory.position):
            self._inventory.add(envelope)
            if not state.closing:  # the file is removed at the run's end
                await self.saved.save_if_due(self._inventory, envelope)
        return self._inventory

    async def deletion_of(self, state: RunState, release: Release) -> Deletion:
        """A release with its exposed versions, whose digests are read from the tape."""
        inventory = await self.inventory_at(state)
        exposed = []
        for position in release.exposed:
            fragment = inventory.merges[position].fragment
            exposed.append(state.version_name(fragment, await self.version_at(position)))
        return Deletion(release.keys, state.position, exposed, inventory.superseded_keys())

    async def version_at(self, position: int) -> FragmentVersion:
        """The version that the merge at this position has made."""
        [envelope] = await read_existing(self._tape, position - 1, 1)
        assert isinstance(envelope.event, FragmentMerged)
        return version_made_by(envelope.event)

    async def _name_of(self, state: RunState, stored: VersionStored) -> VersionName:
        reader = VersionReader(self._store, host=self._host)
        newest = state.version_name(stored.fragment)
        name: VersionName = await self._in_thread(partial(reader.ancestor, newest, stored.version))
        return name

    async def _read_snapshot(self, state: RunState, snapshot: SnapshotReference) -> RunState:
        """The state in a snapshot. One that is damaged is folded from the tape and stored again."""
        key = snapshot_key(state.run, snapshot.position, snapshot.manifest)
        try:
            read = partial(read_small, self._store, key, snapshot.manifest)
            return decode_state(state.opening, await self._in_thread(read))
        except (BlobMissing, BlobCorrupt) as error:  # missing, as after a restore to before it
            folded = initial_state(state.opening)
            async for envelope in read_events(self._tape, snapshot.position):
                folded = fold(folded, envelope)
            payload = encode_state(folded)
            if manifest_of(payload) != snapshot.manifest:
                raise
            if not isinstance(error, BlobMissing):  # a put does not replace a blob
                await self._in_thread(partial(self._store.delete, key))
            await self._in_thread(partial(put_small, self._store, lambda _: key, payload))
            return folded

    async def _abandoned_deltas(
        self, state: RunState, horizon: Horizon, inventory: Inventory
    ) -> list[str]:
        """The stored deltas that were refused or never offered, and that no offer can name.

        Age proves nothing: a refused delta may be offered again, and a message may be under way for
        any time. But admission refuses an incarnation that has ended, and a learner offers the
        copies of a fragment in the order of their steps.
        """
        listed = await self._in_thread(partial(self._store.keys, prefixes_of(state.run)["delta"]))
        released = frozenset(inventory.released().keys)
        passed_steps = await self._steps_passed_below(horizon)
        ended = ended_incarnations(state)
        abandoned = []
        for key in listed:
            delta = origin_of_delta(state.run, key)
            if delta is None or key in released or inventory.names(key):
                continue
            has_ended = delta.incarnation <= ended.get(delta.learner, 0)
            passed_step = passed_steps.get((delta.learner, delta.incarnation, delta.fragment), 0)
            if has_ended or delta.learner_step < passed_step:
                abandoned.append(key)
        return abandoned

    async def _steps_passed_below(self, horizon: Horizon) -> dict[tuple[str, int, int], int]:
        """The last step offered since the horizon before, by learner, incarnation and fragment."""
        steps = {}
        async for envelope in read_events(self._tape, horizon.position, horizon.after):
            event = envelope.event
            if not isinstance(event, DeltaOffered | DeltaRefused):
                continue
            if isinstance(event, DeltaOffered) or not event.reason.startswith(_WRONG_STEP_REASONS):
                steps[event.learner, event.incarnation, event.fragment] = event.learner_step
        return steps

    def _note_backlog(self, recorded_events: int, horizon: Horizon) -> None:
        """Warns if sweeps keep taking longer than the run took to write what they delete."""
        covered_events = horizon.position - horizon.after
        self._backlog_events = max(0, self._backlog_events + recorded_events - covered_events)
        if self._backlog_events >= LAG_EVENTS_MIN and not self._is_lagging:
            self._is_lagging = True
            self._host.logger("syncer").warning(
                "deleting old merges is slower than writing new ones, so the store outgrows its "
                "budget; run the syncer nearer to the store, or merge less often with a larger "
                "inner_steps",
                store=self._store.url,
            )
        elif not self._backlog_events:
            self._is_lagging = False


def ended_incarnations(state: RunState) -> Mapping[str, int]:
    """By learner, the position up to which its incarnations have ended. A lost one may return."""
    ended = {}
    for name, learner in state.learners.items():
        has_ended = learner.status in ("left", "quarantined")
        ended[name] = learner.incarnation if has_ended else learner.incarnation - 1
    return ended


def _may_carry_kept_state(state: RunState, replaced: VersionStored, newest: VersionStored) -> bool:
    """Whether a pinned state, the horizon's or that of the lowest loss may rest on `replaced`.

    This goes by the run's state and not by the inventory, for which a new leader may have to read
    the whole tape before it stores a version.
    """
    retention = state.retention
    merges = [*state.config.retention.pins]
    if retention.horizon is not None:
        merges.append(retention.horizon.first_merge)
    if retention.best is not None:
        merges.append(retention.best[0])
    # Fragments take turns, so at any merge their versions are within two of the number of cycles.
    cycles = (merge // len(state.fragments) for merge in merges)
    return any(replaced.version - 2 <= cycle < newest.version + 2 for cycle in cycles)
