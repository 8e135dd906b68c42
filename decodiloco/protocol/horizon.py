"""Event handlers for snapshots and the retention horizon.

The state knows positions only. The leader decides which events are kept and names them in
HorizonRaised.
"""

from __future__ import annotations

from decodiloco.protocol.state import Horizon, RunState, SnapshotReference
from decodiloco.rules_versions import rules_of
from streams.events import (
    EvaluationReported,
    HorizonRaised,
    RetentionAsked,
    SnapshotStored,
    StoreSwept,
)
from streams.value import replace


def on_snapshot_stored(state: RunState, event: SnapshotStored) -> RunState:
    """Records a snapshot. The first one after the horizon becomes the next horizon later."""
    state = replace(state, snapshot_step=state.step)
    found, before = state.retention, horizon_position(state)
    # A candidate is not replaced by a newer snapshot: if snapshots come more often than
    # `keep_merges`, none would ever be old enough.
    if not state.keep_merges or found.next is not None or event.position <= before:
        return state
    snapshot = SnapshotReference(event.position, state.step, event.manifest)
    return replace(state, retention=replace(found, next=snapshot))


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
    )
    return replace(state, retention=replace(found, next=None, horizon=horizon))


def on_store_swept(state: RunState, event: StoreSwept) -> RunState:
    """Records that the blobs below the horizon are deleted."""
    horizon = state.retention.horizon
    assert horizon is not None and not horizon.swept, "a horizon is swept once"
    assert horizon.position == event.position
    done = replace(horizon, swept=True, after=0, kept_before=())
    return replace(state, retention=replace(state.retention, horizon=done))


def on_retention_asked(state: RunState, event: RetentionAsked) -> RunState:
    """Sets how many merges to keep, as requested by an operator."""
    found = replace(state.retention, asked=event.keep_merges)
    # 0 means "keep everything", so the candidate for the next horizon is dropped.
    return replace(state, retention=found if event.keep_merges else replace(found, next=None))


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
    """Whether enough merges follow the next horizon's snapshot."""
    following = state.retention.next
    return following is not None and 0 < state.keep_merges <= state.step - following.step
