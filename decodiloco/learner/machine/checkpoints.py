"""When a learner makes a checkpoint, which ones go to the store, and which ones its disk keeps.

Under `uses_disk`, a checkpoint is written to the disk and announced by `CheckpointWritten`. Now and
then the newest is copied to the store and announced by `CheckpointStored`. Otherwise every
checkpoint goes straight to the store.
"""

from __future__ import annotations

from collections.abc import Iterator

from decodiloco.health.store_size import DELTA_BYTES_PER_CHECKPOINT_BYTE, checkpoint_cycles
from decodiloco.learner.machine import local_events as local
from decodiloco.learner.machine import traffic
from decodiloco.learner.machine.state import (
    CheckpointRecord,
    DraftCheckpoint,
    LearnerState,
    Leaving,
    PruneDisk,
    UploadCheckpoint,
)
from decodiloco.rules_versions import rules_of
from decodiloco.store.run.opening import ParentCheckpoint
from streams.events import CheckpointStored, CheckpointWritten
from streams.value import replace

# A learner trains this many times as long as its last checkpoint took, so that checkpoints cost at
# most about 5 % of its time, even on a slow disk.
TIME_PER_WRITING_TIME = 20


def uses_disk(state: LearnerState) -> bool:
    """Whether checkpoints go to the learner's own disk first."""
    is_unset = state.opening.run.training.checkpoint_steps is None
    return is_unset and rules_of(state.rules).spares_the_line


def inherit(state: LearnerState) -> LearnerState:
    """A fork's first checkpoints: those of the parent, as of each learner's step 0."""

    def record(name: str, found: ParentCheckpoint) -> CheckpointRecord:
        first, *parts = found.manifests
        return CheckpointRecord(name, 0, state.step, first, (), tuple(parts), position=1)

    inherited = state.opening.inherited
    stored = {name: record(name, each.stored) for name, each in inherited.items() if each.stored}
    own = inherited.get(state.learner)
    recorded = record(own.id, own.on_disk) if own and own.on_disk else None
    return replace(state, checkpoints=stored, disk=replace(state.disk, recorded=recorded))


def is_due(state: LearnerState) -> bool:
    """Whether to checkpoint. It takes a new merge, so that a stalled run does not pile them up."""
    if state.learner_step - state.checkpointed_step < state.opening.run.checkpoint_steps:
        return False
    disk = state.disk
    if uses_disk(state) and disk.since_seconds < TIME_PER_WRITING_TIME * disk.write_seconds:
        return False
    if uses_disk(state) and state.learner_step - state.checkpointed_step < _spaced_steps(state):
        return False
    # The run asks for all checkpoints.
    if state.opening.run.retention.keep_checkpoints == 0:
        return True
    steps = [draft.record.step for draft in state.drafted_checkpoints]
    if isinstance(state.in_flight, CheckpointStored | CheckpointWritten):
        steps.append(state.in_flight.step)
    records = (state.checkpoints.get(state.learner), disk.recorded)
    steps += [record.step for record in records if record is not None]
    return state.step > max(steps, default=0)


def must_prove_alive(state: LearnerState) -> bool:
    """A lost learner with no pending message sends a checkpoint, as no round may be open."""
    # Without a disk the proof is an upload, for which a second checkpoint is of no use.
    is_uploading = state.disk.has_failed and is_under_way(state)
    return _needs_message(state) and not is_uploading


def is_under_way(state: LearnerState) -> bool:
    """Whether a checkpoint is being written or uploaded, or is about to be uploaded."""
    return state.checkpointing or state.disk.uploading is not None or _is_upload_due(state)


def disk_commands(state: LearnerState) -> Iterator[UploadCheckpoint | PruneDisk]:
    """Background commands. Pruning waits for a write, whose blobs have no name yet."""
    if not state.incarnation or state.ended_by or state.closed or not uses_disk(state):
        return
    if _is_upload_due(state):
        assert state.disk.newest is not None
        yield UploadCheckpoint(state.disk.newest)
    present = state.disk.present
    # Between two checkpoints the disk has only the newest, which is needed.
    if not state.checkpointing and present != (state.disk.newest,) and present != ():
        needed = _needed(state)
        if present is None or any(record not in needed for record in present):
            yield PruneDisk(needed)


def on_saved(state: LearnerState, event: local.CheckpointSaved) -> LearnerState:
    return _end_checkpointing(_with_stored(state, event.checkpoint), event.checkpoint)


def on_kept(state: LearnerState, event: local.CheckpointKept) -> LearnerState:
    """Notes a finished write. The checkpoint is announced only if it has reached the disk."""
    record, disk = event.checkpoint, state.disk
    disk = replace(
        disk,
        newest=record,
        is_newest_sent=False,
        has_failed=not event.is_durable,
        present=None if disk.present is None else (*disk.present, record),
        write_seconds=disk.write_seconds + event.seconds,
    )
    state = _end_checkpointing(replace(state, disk=disk), record)
    if event.is_durable:
        return _add_draft(state, DraftCheckpoint(record, True, event.tokens_trained))
    return drop_unwritten(state)


def drop_unwritten(state: LearnerState) -> LearnerState:
    """Frees a checkpoint that the disk did not take, unless it goes to the store.

    It stays until the next step ends, because a leave makes no second checkpoint of one step.
    """
    disk = state.disk
    if not disk.has_failed or disk.newest is None or disk.is_newest_sent:
        return state
    if disk.newest.learner_step == state.learner_step or _is_upload_due(state):
        return state
    return replace(state, disk=replace(disk, newest=None))


def on_upload(
    state: LearnerState, event: local.CheckpointUploadStarted | local.CheckpointUploadEnded
) -> LearnerState:
    """Tracks an upload. A failed one counts in full, so that failures cannot use up bandwidth."""
    record, disk = event.checkpoint, state.disk
    if isinstance(event, local.CheckpointUploadStarted):
        return replace(state, disk=replace(disk, uploading=record, is_newest_sent=True))
    if disk.uploading == record:
        disk = replace(disk, uploading=None)
    if disk.has_failed and disk.newest == record:
        disk = replace(disk, newest=None)
    if not event.is_stored:
        return replace(state, disk=replace(disk, failed_bytes=disk.failed_bytes + record.bytes))
    return _with_stored(replace(state, disk=disk), record)


def on_pruned(state: LearnerState, event: local.DiskPruned) -> LearnerState:
    return replace(state, disk=replace(state.disk, present=event.kept))


def on_leave(state: LearnerState) -> LearnerState:
    """Cancels the upload of an older checkpoint, which would take bandwidth from the last one."""
    disk = state.disk
    if disk.uploading is None or (disk.uploading == disk.newest and not state.checkpointing):
        return state
    return replace(state, disk=replace(disk, uploading=None))


def on_released(state: LearnerState) -> LearnerState:
    """A checkpoint in the inbox will be the newest on the tape if no later message gets there."""
    if not isinstance(state.in_flight, CheckpointWritten):
        return state
    return replace(state, disk=replace(state.disk, released=record_of(state.in_flight)))


def give_up(state: LearnerState) -> LearnerState:
    """A leaving learner has no more time for checkpoints."""
    leaving = state.leaving and Leaving(state.leaving.reason, state.leaving.digest)
    disk = replace(state.disk, uploading=None)
    return replace(state, checkpointing=False, leaving=leaving, disk=disk)


def record_of(event: CheckpointStored | CheckpointWritten, position: int = 0) -> CheckpointRecord:
    """The checkpoint that an event names."""
    return CheckpointRecord(
        event.learner,
        event.learner_step,
        event.step,
        event.manifest,
        event.residuals,
        event.parts,
        position,
    )


def _spaced_steps(state: LearnerState) -> int:
    """The steps between two checkpoints on the disk; the first one of a process comes early."""
    last = state.disk.newest
    if last is None or not rules_of(state.rules).rebuilds_versions:
        return 0
    run = state.opening.run
    return run.checkpoint_steps * checkpoint_cycles(run, last.bytes)


def _needs_message(state: LearnerState) -> bool:
    return state.lost and state.in_flight is None and not (state.drafts or state.making)


def _is_upload_due(state: LearnerState) -> bool:
    disk = state.disk
    if disk.newest is None or disk.is_newest_sent or disk.uploading or state.checkpointing:
        return False
    has_room = state.opening.run.retention.upload_checkpoints
    # A leaving learner may never see its disk again, so only time limits this upload, not the
    # budget.
    if state.leaving is not None:
        seconds = state.leaving.checkpoint_seconds - disk.write_seconds
        has_time = seconds > 0 and traffic.upload_seconds(state, disk.newest.bytes) <= seconds
        return has_room and has_time
    # Without a disk, a lost learner has no other message to show that it is alive.
    if disk.has_failed and _needs_message(state):
        return True
    if not has_room:
        return False
    own, earlier = state.moved, state.moved_earlier
    spent_bytes = (
        own.checkpoints_up + earlier.checkpoints_up + disk.failed_bytes + disk.newest.bytes
    )
    delta_bytes = own.deltas_up + earlier.deltas_up
    return not state.closing and DELTA_BYTES_PER_CHECKPOINT_BYTE * spent_bytes <= delta_bytes


def _needed(state: LearnerState) -> tuple[CheckpointRecord, ...]:
    """The checkpoints to keep: on the tape, on their way to it, or being uploaded."""
    disk, message = state.disk, state.in_flight
    drafted = [each.record for each in state.drafted_checkpoints if each.is_on_disk]
    sent = record_of(message) if isinstance(message, CheckpointWritten) else None
    records = (disk.recorded, disk.released, sent, *drafted, disk.newest, disk.uploading)
    return tuple(dict.fromkeys(record for record in records if record is not None))


def _end_checkpointing(state: LearnerState, record: CheckpointRecord) -> LearnerState:
    """A leave captures a checkpoint even while an older one is stored, and waits for the newer."""
    is_newest = record.learner_step == state.checkpointed_step
    return replace(state, checkpointing=state.checkpointing and not is_newest)


def _with_stored(state: LearnerState, record: CheckpointRecord) -> LearnerState:
    return _add_draft(traffic.add(state, checkpoints_up=record.bytes), DraftCheckpoint(record))


def _add_draft(state: LearnerState, draft: DraftCheckpoint) -> LearnerState:
    """Only the newest checkpoint of each place waits to be sent, so that drafts are bounded."""
    if state.closed:
        return state
    older = [each for each in state.drafted_checkpoints if each.is_on_disk == draft.is_on_disk]
    return replace(state, drafts=(*(each for each in state.drafts if each not in older), draft))
