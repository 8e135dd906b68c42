"""Executes the two retention commands: raise the horizon, and delete the blobs below it.

No blob is deleted before the HorizonRaised event is folded. The horizon moves only to a snapshot
that is readable and whose parameters and momentum are in the store.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

from decodiloco.backends import Backends
from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import global_key, outer_key, prefixes_of, report_key
from decodiloco.store.retention import (
    PositionedBlobEvent,
    RetainedVersions,
    deletable_blobs,
    positions_kept,
)
from decodiloco.store.sweep import delete_blobs, read_blob_events
from decodiloco.syncer import draft_events
from decodiloco.syncer.batches import EventDraft
from decodiloco.syncer.commands import RaiseHorizon, SweepStore
from decodiloco.syncer.state import RunState
from decodiloco.syncer.stored_snapshot import read_snapshot
from streams.event_parts import KEPT_MAX
from streams.manifest import Manifest

RetentionCommand = RaiseHorizon | SweepStore


async def read_needed_events(
    backends: Backends, state: RunState, command: RetentionCommand
) -> list[PositionedBlobEvent]:
    """Reads the events that a command needs; runs on the event loop, before its thread starts."""
    horizon = state.retention.horizon
    if isinstance(command, RaiseHorizon):
        kept = horizon.kept if horizon else ()
        after = horizon.position if horizon else 0
        return await read_blob_events(backends.tape, kept, after, command.position)
    assert horizon is not None
    return await read_blob_events(
        backends.tape, horizon.kept_before, horizon.after, horizon.raised_at
    )


def execute_retention(
    store: BlobStore,
    state: RunState,
    command: RetentionCommand,
    events: Collection[PositionedBlobEvent],
    check: Callable[[], None],
) -> EventDraft:
    """Runs a retention command in this thread; `check` may raise to abort a sweep."""
    if isinstance(command, RaiseHorizon):
        return raise_horizon(store, state, command, events)
    horizon = state.retention.horizon
    assert horizon is not None
    deletable = deletable_blobs(state.run, events, horizon.position, horizon.kept)
    delete_blobs(store, [key for key, _ in deletable], check)
    if state.config.retention.checkpoints_kept:  # most were deleted when they were superseded
        prefix = prefixes_of(state.run)["checkpoint"]
        deletable = tuple(each for each in deletable if not each[0].startswith(prefix))
    size_bytes = sum(manifest.bytes for _, manifest in deletable)
    return draft_events.from_sweep(command, len(deletable), size_bytes)


def raise_horizon(
    store: BlobStore,
    state: RunState,
    command: RaiseHorizon,
    events: Collection[PositionedBlobEvent],
) -> EventDraft:
    """Checks the snapshot and the inputs of the merges after it, and lists the events to keep.

    Raises BlobMissing or BlobCorrupt if a blob does not match its manifest.
    """
    snapshot = state.retention.next
    assert snapshot is not None and snapshot.position == command.position
    at_horizon = read_snapshot(store, state.opening, snapshot.position, snapshot.manifest)
    for key, manifest in _merge_input_blobs(at_horizon):
        if store.size(key) != manifest.bytes:
            raise BlobMissing(f"blob {key}, which the new horizon needs, is missing or incomplete")
    retained = RetainedVersions(frozenset(at_horizon.offers), at_horizon.versions, state.versions)
    kept = positions_kept(events, command.position, retained)
    if len(kept) > KEPT_MAX:
        raise BlobCorrupt(
            f"{len(kept)} events below position {command.position} still need their blobs; "
            f"a horizon can keep at most {KEPT_MAX}"
        )
    return draft_events.from_horizon(command, snapshot.manifest, kept)


def _merge_input_blobs(state: RunState) -> Iterator[tuple[str, Manifest]]:
    """Parameters, momentum and report of each fragment: the inputs of its next merge."""
    for fragment, merged in enumerate(state.fragments):
        version = merged.version
        yield global_key(state.run, fragment, version, merged.parameters), merged.parameters
        if merged.momentum is not None and merged.report is not None:
            yield outer_key(state.run, fragment, version, merged.momentum), merged.momentum
            yield report_key(state.run, merged.round, merged.report), merged.report
