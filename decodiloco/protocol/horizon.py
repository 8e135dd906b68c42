"""Event handlers for snapshots and the retention horizon.

The state knows positions only. The leader decides which events are kept and names them in
HorizonRaised. From rules 6 on it also counts the bytes of the history, and raises the horizon in
small steps, only while they exceed `retention.history_mb`.
"""

from __future__ import annotations

from decodiloco.protocol.state import Horizon, RunState, SnapshotReference
from decodiloco.rules_versions import rules_of
from decodiloco.store.run.inventory import FILE_BYTES, HistoryEvent, history_bytes_of
from streams.events import (
    CheckpointStored,
    EvaluationReported,
    HorizonRaised,
    RetentionAsked,
    SnapshotStored,
    StoreSwept,
)
from streams.value import replace

HISTORY_MB = "retention.history_mb"
HISTORY_BYTES_MAX = 2**62  # a sum of false sizes must still fit into a snapshot
LATER_HORIZONS_MAX = 16  # so one horizon deletes about a sixteenth of the history


def on_snapshot_stored(state: RunState, event: SnapshotStored) -> RunState:
    """Records a snapshot. The first one after the horizon becomes the next horizon later."""
    state = replace(state, snapshot_step=state.step)
    found = state.retention
    has_queue = rules_of(state.rules).rebuilds_versions
    if not (state.keep_merges or has_queue) or event.position <= horizon_position(state):
        return state
    snapshot = SnapshotReference(event.position, state.step, event.manifest)
    # A candidate is not replaced by a newer snapshot: if snapshots come more often than
    # `keep_merges`, none would ever be old enough.
    if found.next is None:
        return replace(state, retention=replace(found, next=snapshot))
    queue = [found.next, *found.later]
    if not has_queue or event.position <= queue[-1].position:
        return state
    queue.append(snapshot)
    if len(found.later) == LATER_HORIZONS_MAX:
        inner = range(1, len(queue) - 1)
        del queue[min(inner, key=lambda index: queue[index + 1].step - queue[index - 1].step)]
    return replace(state, retention=replace(found, later=tuple(queue[1:])))


def count_blobs(state: RunState, event: HistoryEvent) -> RunState:
    """Adds the blobs of an event to the history. A fixed number of checkpoints is not history."""
    if type(event) is CheckpointStored and state.config.retention.checkpoints_kept:
        return state
    return with_history_bytes(state, history_bytes_of(event))


def with_history_bytes(state: RunState, added_bytes: int) -> RunState:
    """Older rules count nothing, so that their snapshots keep their bytes."""
    if not rules_of(state.rules).rebuilds_versions:
        return state
    size_bytes = max(0, min(HISTORY_BYTES_MAX, state.retention.history_bytes + added_bytes))
    return replace(state, retention=replace(state.retention, history_bytes=size_bytes))


def on_horizon_raised(state: RunState, event: HorizonRaised) -> RunState:
    """Raises the horizon: older blobs may be deleted, except those of the kept events."""
    found = state.retention
    assert found.next is not None, "a horizon is a snapshot"
    assert (event.position, event.snapshot) == (found.next.position, found.next.manifest)
    before = found.horizon
    assert before is None or before.swept, "one horizon is swept after the other"
    assert horizon_position(state) < event.position < state.position
    assert all(kept <= event.position for kept in event.kept)
    horizon = Horizon(
        position=event.position,
        raised_at=state.position,
        kept=event.kept,
        after=before.position if before else 0,
        kept_before=before.kept if before else (),
        first_merge=found.next.step if rules_of(state.rules).rebuilds_versions else 0,
    )
    following = found.later[0] if found.later else None
    found = replace(found, next=following, later=found.later[1:], horizon=horizon)
    return replace(state, retention=found)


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
    """0 keeps everything. From rules 6 on the next horizons stay, in case a budget follows."""
    found = replace(state.retention, asked=keep_merges)
    if not keep_merges and not rules_of(state.rules).rebuilds_versions:
        found = replace(found, next=None)
    return replace(state, retention=found)


def on_evaluation_reported(state: RunState, event: EvaluationReported) -> RunState:
    """Notes the merge with the lowest validation loss, whose state is kept."""
    best = state.retention.best
    if not rules_of(state.rules).can_be_steered or (best is not None and best[1] <= event.loss):
        return state
    return replace(state, retention=replace(state.retention, best=(event.step, event.loss)))


def horizon_position(state: RunState) -> int:
    """Blobs of events up to this position may be deleted; 0 if none."""
    horizon = state.retention.horizon
    return horizon.position if horizon else 0


def can_raise_horizon(state: RunState) -> bool:
    """Whether the history is too large, and enough merges follow the next horizon's snapshot."""
    following = state.retention.next
    if following is None or not 0 < state.keep_merges <= state.step - following.step:
        return False
    return state.retention.history_bytes >= state.config.retention.history_mb * 10**6
