"""Event handlers for snapshots and the retention horizon.

The state knows positions only. `decodiloco.retention` decides which events below the horizon are
kept, and HorizonRaised names them. From rules 6 on the state also counts the bytes of the blobs
from which old states are rebuilt (`history_bytes`). It then queues several snapshots, and the
horizon rises in small steps, only while those bytes exceed `retention.history_mb`.
"""

from __future__ import annotations

from decodiloco.protocol.state import Horizon, RunState, SnapshotReference
from decodiloco.rules_versions import rules_of
from decodiloco.store.keys import manifests_of
from streams.events import (
    BuffersStored,
    CheckpointStored,
    DeltaOffered,
    EvaluationReported,
    FragmentMerged,
    HorizonRaised,
    RetentionAsked,
    SnapshotStored,
    StoreSwept,
    VersionStored,
)
from streams.value import replace

HISTORY_MB = "retention.history_mb"
HISTORY_BYTES_MAX = 2**62  # a sum of false sizes must still fit into a snapshot
LATER_HORIZONS_MAX = 16  # so one horizon deletes about a sixteenth of the history
FILE_BYTES = 4096  # what a blob takes besides its content, so that tiny ones count too

HistoryEvent = (
    DeltaOffered
    | FragmentMerged
    | VersionStored
    | CheckpointStored
    | SnapshotStored
    | BuffersStored
)


def on_snapshot_stored(state: RunState, event: SnapshotStored) -> RunState:
    """Records a snapshot. The first one after the horizon becomes the next horizon later."""
    state = replace(state, snapshot_step=state.step)
    retention = state.retention
    has_queue = rules_of(state.rules).rebuilds_versions
    may_delete = state.keep_merges or has_queue
    if not may_delete or event.position <= horizon_position(state):
        return state
    snapshot = SnapshotReference(event.position, state.step, event.manifest)
    # A candidate is not replaced by a newer snapshot: if snapshots come more often than
    # `keep_merges`, none would ever be old enough.
    if retention.next is None:
        return replace(state, retention=replace(retention, next=snapshot))
    queue = [retention.next, *retention.later]
    if not has_queue or event.position <= queue[-1].position:
        return state
    queue.append(snapshot)
    if len(retention.later) == LATER_HORIZONS_MAX:
        # The queue is full. Drop the snapshot whose neighbours are closest, to keep it even.
        inner = range(1, len(queue) - 1)
        del queue[min(inner, key=lambda index: queue[index + 1].step - queue[index - 1].step)]
    return replace(state, retention=replace(retention, later=tuple(queue[1:])))


def count_blobs(state: RunState, event: HistoryEvent) -> RunState:
    """Adds the blobs of an event to the history. A fixed number of checkpoints is not history."""
    if type(event) is CheckpointStored and state.config.retention.checkpoints_kept:
        return state
    return with_history_bytes(state, history_bytes_of(event))


def history_bytes_of(event: HistoryEvent) -> int:
    """The space that the deletable blobs of an event take."""
    if type(event) is FragmentMerged:
        is_whole = event.stored == "whole"
        manifests = [*manifests_of(event)] if is_whole else [event.patch or event.parameters]
    elif type(event) is VersionStored:
        manifests = [event.parameters, event.momentum, event.residual]
    elif type(event) is CheckpointStored:
        manifests = [event.manifest, *event.parts]
    else:
        assert isinstance(event, DeltaOffered | SnapshotStored | BuffersStored)
        manifests = [event.manifest]
    return sum(FILE_BYTES + manifest.bytes for manifest in manifests if manifest)


def with_history_bytes(state: RunState, added_bytes: int) -> RunState:
    """Changes the size of the history. Older rules count nothing, so their snapshots stay equal."""
    if not rules_of(state.rules).rebuilds_versions:
        return state
    size_bytes = max(0, min(HISTORY_BYTES_MAX, state.retention.history_bytes + added_bytes))
    return replace(state, retention=replace(state.retention, history_bytes=size_bytes))


def on_horizon_raised(state: RunState, event: HorizonRaised) -> RunState:
    """Raises the horizon: older blobs may be deleted, except those of the kept events."""
    retention = state.retention
    assert retention.next is not None, "a horizon is a snapshot"
    assert (event.position, event.snapshot) == (retention.next.position, retention.next.manifest)
    before = retention.horizon
    assert before is None or before.swept, "one horizon is swept after the other"
    assert horizon_position(state) < event.position < state.position
    assert all(kept <= event.position for kept in event.kept)
    horizon = Horizon(
        position=event.position,
        raised_at=state.position,
        kept=event.kept,
        after=before.position if before else 0,
        kept_before=before.kept if before else (),
        first_merge=retention.next.step if rules_of(state.rules).rebuilds_versions else 0,
    )
    next_snapshot = retention.later[0] if retention.later else None
    retention = replace(retention, next=next_snapshot, later=retention.later[1:], horizon=horizon)
    return replace(state, retention=retention)


def on_store_swept(state: RunState, event: StoreSwept) -> RunState:
    """Records that the blobs below the horizon are deleted."""
    horizon = state.retention.horizon
    assert horizon is not None and not horizon.swept, "a horizon is swept once"
    assert horizon.position == event.position
    state = with_history_bytes(state, -event.bytes - FILE_BYTES * event.blobs)
    done = replace(horizon, swept=True, after=0, kept_before=())
    return replace(state, retention=replace(state.retention, horizon=done))


def on_retention_asked(state: RunState, event: RetentionAsked) -> RunState:
    """Sets how many merges to keep, as requested by an operator."""
    if state.config.retention.history_mb:  # the number replaces what a budget has chosen
        steered = dict(state.steered) | {HISTORY_MB: "0"}
        state = replace(state, steered=tuple(sorted(steered.items())))
    return with_keep_merges(state, event.keep_merges)


def with_keep_merges(state: RunState, keep_merges: int) -> RunState:
    """Sets the number of merges to keep; 0 keeps everything."""
    retention = replace(state.retention, asked=keep_merges)
    # From rules 6 on the next horizons stay, in case a budget follows.
    if not keep_merges and not rules_of(state.rules).rebuilds_versions:
        retention = replace(retention, next=None)
    return replace(state, retention=retention)


def on_evaluation_reported(state: RunState, event: EvaluationReported) -> RunState:
    """Notes the merge with the lowest validation loss, on whichever data."""
    if not rules_of(state.rules).can_be_steered:
        return state
    best = state.retention.best
    if best is not None and best[1] <= event.loss:
        return state
    return replace(state, retention=replace(state.retention, best=(event.step, event.loss)))


def horizon_position(state: RunState) -> int:
    """Blobs of events up to this position may be deleted; 0 if none."""
    horizon = state.retention.horizon
    return horizon.position if horizon else 0


def can_raise_horizon(state: RunState) -> bool:
    """Whether the history is too large, and enough merges follow the next horizon's snapshot."""
    candidate = state.retention.next
    if candidate is None:
        return False
    is_old_enough = 0 < state.keep_merges <= state.step - candidate.step
    if not is_old_enough:
        return False
    return state.retention.history_bytes >= state.config.retention.history_mb * 10**6
