"""When a learner makes a checkpoint, which ones go to the store, and which ones its disk keeps.

Under `uses_disk`, a checkpoint is written to the disk and announced by `CheckpointWritten`. Now and
then the newest is copied to the store and announced by `CheckpointStored`. Otherwise every
checkpoint goes straight to the store.

`state.checkpointing` is true from a checkpoint's capture until it is written. Each `on_` function
returns the state after one local event.
"""

from __future__ import annotations

from collections.abc import Iterator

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
from decodiloco.retention.store_size import DELTA_BYTES_PER_CHECKPOINT_BYTE, checkpoint_cycles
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
    """Gives a fork its first checkpoints: those of the parent, as of each learner's step 0."""

    def record(name: str, of_parent: ParentCheckpoint) -> CheckpointRecord:
        first, *parts = of_parent.manifests
        return CheckpointRecord(name, 0, state.step, first, (), tuple(parts), position=1)

    inherited = state.opening.inherited
    stored = {
        name: record(name, learner.stored) for name, learner in inherited.items() if learner.stored
    }
    own = inherited.get(state.learner)
    recorded = record(own.id, own.on_disk) if own and own.on_disk else None
    return replace(state, checkpoints=stored, disk=replace(state.disk, recorded=recorded))


def is_due(state: LearnerState) -> bool:
    """Whether it is time for a checkpoint: after enough steps, training time and a new merge."""
    steps_since = state.learner_step - state.checkpointed_step
    if steps_since < state.opening.run.checkpoint_steps:
        return False
    disk = state.disk
    if uses_disk(state):
        if disk.since_seconds < TIME_PER_WRITING_TIME * disk.write_seconds:
            return False
        if steps_since < _spaced_steps(state):
            return False
    # The run asks for all checkpoints.
    if state.opening.run.retention.keep_checkpoints == 0:
        return True
    # It takes a merge since the last checkpoint, so that a stalled run does not pile them up.
    merges = [draft.record.step for draft in state.drafted_checkpoints]
    if isinstance(state.in_flight, CheckpointStored | CheckpointWritten):
        merges.append(state.in_flight.step)
    records = (state.checkpoints.get(state.learner), disk.recorded)
    merges += [record.step for record in records if record is not None]
    return state.step > max(merges, default=0)


def must_prove_alive(state: LearnerState) -> bool:
    """Whether to checkpoint only to show the syncer that this learner is alive.

    A lost learner with no pending message sends a checkpoint, as no round may be open.
    """
    # Without a disk the proof is an upload, for which a second checkpoint is of no use.
    is_uploading = state.disk.has_failed and is_under_way(state)
    return _needs_message(state) and not is_uploading


def is_under_way(state: LearnerState) -> bool:
    """Whether a checkpoint is being written or uploaded, or is about to be uploaded."""
    return state.checkpointing or state.disk.uploading is not None or _is_upload_due(state)


def disk_commands(state: LearnerState) -> Iterator[UploadCheckpoint | PruneDisk]:
    """Yields the background commands for the disk's checkpoints: an upload, and a pruning."""
    is_in_open_run = state.incarnation and not state.ended_by and not state.closed
    if not (is_in_open_run and uses_disk(state)):
        return
    if _is_upload_due(state):
        assert state.disk.newest is not None
        yield UploadCheckpoint(state.disk.newest)
    present = state.disk.present
    # Between two checkpoints the disk has only the newest, which is needed.
    may_have_unneeded = present != (state.disk.newest,) and present != ()
    # Pruning waits for a write, whose blobs have no name yet.
    if may_have_unneeded and not state.checkpointing:
        needed = _needed(state)
        if present is None or any(record not in needed for record in present):
            yield PruneDisk(needed)


def on_captured(state: LearnerState, event: local.CheckpointCaptured) -> LearnerState:
    """Notes that a checkpoint is being written, and starts timing it."""
    disk = replace(state.disk, write_seconds=0.0, since_seconds=0.0)
    return replace(state, checkpointing=True, checkpointed_step=event.learner_step, disk=disk)


def on_capture_timed(state: LearnerState, event: local.CaptureTimed) -> LearnerState:
    """Adds the pause of training to the time that the checkpoint has cost."""
    seconds = state.disk.write_seconds + event.seconds
    return replace(state, disk=replace(state.disk, write_seconds=seconds))


def on_failed(state: LearnerState) -> LearnerState:
    """Ends the checkpoint under way. A leaving learner tries no other."""
    if state.leaving:
        return give_up(state)
    return replace(state, checkpointing=False)


def on_saved(state: LearnerState, event: local.CheckpointSaved) -> LearnerState:
    """Queues the announcement of a checkpoint that went straight to the store."""
    return _end_checkpointing(_with_stored(state, event.checkpoint), event.checkpoint)


def on_kept(state: LearnerState, event: local.CheckpointKept) -> LearnerState:
    """Notes a finished write. The checkpoint is announced only if it has reached the disk."""
    record = event.checkpoint
    disk = state.disk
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
    is_only_in_memory = disk.has_failed and not disk.is_newest_sent
    if disk.newest is None or not is_only_in_memory:
        return state
    if disk.newest.learner_step == state.learner_step or _is_upload_due(state):
        return state
    return replace(state, disk=replace(disk, newest=None))


def on_upload(
    state: LearnerState, event: local.CheckpointUploadStarted | local.CheckpointUploadEnded
) -> LearnerState:
    """Tracks an upload. A failed one counts in full, so that failures cannot use up bandwidth."""
    record = event.checkpoint
    disk = state.disk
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
    """Notes which checkpoints the disk still has."""
    return replace(state, disk=replace(state.disk, present=event.kept))


def on_leave(state: LearnerState) -> LearnerState:
    """Cancels the upload of an older checkpoint, which would take bandwidth from the last one."""
    disk = state.disk
    is_uploading_last = disk.uploading == disk.newest and not state.checkpointing
    if disk.uploading is None or is_uploading_last:
        return state
    return replace(state, disk=replace(disk, uploading=None))


def on_released(state: LearnerState) -> LearnerState:
    """Protects from pruning the checkpoint whose message a leaving learner no longer waits for.

    A checkpoint in the inbox will be the newest on the tape if no later message gets there.
    """
    if not isinstance(state.in_flight, CheckpointWritten):
        return state
    return replace(state, disk=replace(state.disk, released=record_of(state.in_flight)))


def give_up(state: LearnerState) -> LearnerState:
    """Stops writing and uploading checkpoints, for which a leaving learner has no more time."""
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
    """Whether the learner was declared lost, and has no message coming that would undo that."""
    return state.lost and state.in_flight is None and not (state.drafts or state.making)


def _is_upload_due(state: LearnerState) -> bool:
    """Whether to copy the newest checkpoint from the disk to the store now.

    Usually it is only while all such uploads stay within a fraction of the bytes of deltas.
    """
    disk = state.disk
    is_busy = disk.uploading or state.checkpointing
    if disk.newest is None or disk.is_newest_sent or is_busy:
        return False
    may_upload = state.opening.run.retention.upload_checkpoints
    # A leaving learner may never see its disk again, so only time limits this upload, not the
    # budget.
    if state.leaving is not None:
        seconds = state.leaving.checkpoint_seconds - disk.write_seconds
        has_time = seconds > 0 and traffic.upload_seconds(state, disk.newest.bytes) <= seconds
        return may_upload and has_time
    # Without a disk, a lost learner has no other message to show that it is alive.
    if disk.has_failed and _needs_message(state):
        return True
    if not may_upload:
        return False
    own = state.moved
    earlier = state.moved_earlier
    spent_bytes = (
        own.checkpoints_up + earlier.checkpoints_up + disk.failed_bytes + disk.newest.bytes
    )
    delta_bytes = own.deltas_up + earlier.deltas_up
    return not state.closing and DELTA_BYTES_PER_CHECKPOINT_BYTE * spent_bytes <= delta_bytes


def _needed(state: LearnerState) -> tuple[CheckpointRecord, ...]:
    """The checkpoints to keep: on the tape, on their way to it, or being uploaded."""
    disk = state.disk
    message = state.in_flight
    drafted = [draft.record for draft in state.drafted_checkpoints if draft.is_on_disk]
    sent = record_of(message) if isinstance(message, CheckpointWritten) else None
    records = (disk.recorded, disk.released, sent, *drafted, disk.newest, disk.uploading)
    return tuple(dict.fromkeys(record for record in records if record is not None))


def _end_checkpointing(state: LearnerState, record: CheckpointRecord) -> LearnerState:
    """Notes that no checkpoint is being written, unless one newer than `record` is.

    A leave captures a checkpoint even while an older one is stored, and waits for the newer.
    """
    is_newest = record.learner_step == state.checkpointed_step
    return replace(state, checkpointing=state.checkpointing and not is_newest)


def _with_stored(state: LearnerState, record: CheckpointRecord) -> LearnerState:
    """Counts the bytes of a checkpoint that has reached the store, and queues its announcement."""
    return _add_draft(traffic.add(state, checkpoints_up=record.bytes), DraftCheckpoint(record))


def _add_draft(state: LearnerState, draft: DraftCheckpoint) -> LearnerState:
    """Queues a checkpoint's announcement, in place of an older one for the same place.

    Only the newest checkpoint of each place waits to be sent, so that drafts are bounded.
    """
    if state.closed:
        return state
    older = [other for other in state.drafted_checkpoints if other.is_on_disk == draft.is_on_disk]
    return replace(state, drafts=(*(other for other in state.drafts if other not in older), draft))
