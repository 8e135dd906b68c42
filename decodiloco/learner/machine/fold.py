"""A learner's state machine: one function from a state and an input to the next state.

Inputs are the records of the tape and local events: a trained step, a finished upload. `rounds` has
the handlers of deltas and of merged versions; this module has the others.

`state.incarnation` is 0 until this process's `LearnerJoined` is folded. Before that, records of
this learner's id are those of earlier incarnations, and say where it continues. A message's `said`
is its sequence number, and its `adopted` lists the merged versions that the learner has applied.
"""

from __future__ import annotations

from typing import assert_never

from decodiloco.config.changes import settings_at, with_change
from decodiloco.config.rate_schedule import outer_cooldown
from decodiloco.learner.machine import checkpoints, outbox, residuals, rounds, traffic
from decodiloco.learner.machine import local_events as local
from decodiloco.learner.machine.commands import copies_in_use
from decodiloco.learner.machine.state import (
    Anchor,
    FragmentState,
    LearnerState,
    MergeProgress,
    OthersTokens,
)
from decodiloco.protocol.pace import moving_average
from decodiloco.store.run.opening import Opening
from streams import events
from streams.envelope import Envelope
from streams.value import replace

PAUSE_STEPS_MIN = 3  # a step that takes longer than so many average steps contains a pause


def begin(opening: Opening, learner: str) -> LearnerState:
    """The state before any input: each fragment's newest version is its initial one."""
    progress = MergeProgress(opening.step, opening.tokens)
    initial = zip(opening.versions, opening.fragments, strict=True)
    fragments = tuple(FragmentState(version, manifest, progress) for version, manifest in initial)
    state = LearnerState(opening=opening, learner=learner, fragments=fragments, step=opening.step)
    state = replace(state, others=OthersTokens(opening.tokens), buffers=opening.buffers)
    return checkpoints.inherit(state)


def fold(state: LearnerState, event: Envelope | local.LocalEvent) -> LearnerState:
    """The state after one input. A record that was folded before changes nothing.

    The tape may be filtered to the events of the run and those of this learner.
    """
    match event:
        case Envelope():
            if event.position <= state.position:
                return state
            return _fold_record(replace(state, position=event.position), event.event)
        case local.ModelLoaded():
            return _on_model_loaded(state, event)
        case local.ResidualsRestored():
            assert not state.incarnation, "residuals are restored before the learner joins"
            return residuals.restore(state, event.residuals)
        case local.StepTrained():
            return checkpoints.drop_unwritten(_on_step_trained(state, event))
        case local.TrainingEnded():
            return replace(state, is_idle=True, work=event.work)
        case local.FragmentsCopied():
            return _count_copies(rounds.on_fragments_copied(state, event))
        case local.DeltaUploadStarted() | local.DeltaUploaded() | local.DeltaUploadFailed():
            return rounds.on_upload(state, event)
        case local.FetchStarted() | local.FetchCompleted() | local.FetchFailed():
            return rounds.on_fetch(state, event)
        case local.VersionsApplied():
            return _count_copies(rounds.on_versions_applied(state, event))
        case local.VersionsPinned():
            return replace(state, pinned=event.versions)
        case local.LatencyMeasured():
            return replace(state, latencies=(event.up_seconds, event.down_seconds))
        case local.Downloaded():
            return _on_downloaded(state, event)
        case local.CheckpointCaptured():
            return checkpoints.on_captured(state, event)
        case local.CaptureTimed():
            return checkpoints.on_capture_timed(state, event)
        case local.CheckpointSaved():
            return checkpoints.on_saved(state, event)
        case local.CheckpointKept():
            return checkpoints.on_kept(state, event)
        case local.CheckpointFailed():
            return checkpoints.on_failed(state)
        case local.CheckpointUploadStarted() | local.CheckpointUploadEnded():
            return checkpoints.on_upload(state, event)
        case local.DiskPruned():
            return checkpoints.on_pruned(state, event)
        case local.JournalExtended():
            return replace(state, journal=state.journal + event.entry)
        case local.MessageSent():
            return outbox.on_message_sent(state, event.message)
        case local.InFlightReleased():
            assert state.leaving and not isinstance(state.in_flight, events.LearnerLeft)
            return replace(checkpoints.on_released(state), in_flight=None)
        case local.LeaveRequested():
            return _on_leave_requested(state, event)
        case _:
            assert_never(event)


def _fold_record(state: LearnerState, event: events.Event) -> LearnerState:
    """The state after an event of the tape, whose position is `state.position`."""
    match event:
        case events.LearnerJoined() if event.learner == state.learner:
            return _on_learner_joined(state, event)
        case events.LearnerLeft() if event.learner == state.learner:
            return _on_learner_left(state, event)
        case events.LearnerLost() if event.learner == state.learner:
            return _on_learner_lost(state, event)
        case events.DeltaOffered() if event.learner == state.learner:
            return _on_delta_offered(state, event)
        case events.DeltaRefused() if event.learner == state.learner:
            return rounds.on_delta_refused(state, event)
        case events.CheckpointStored():
            return _on_checkpoint_stored(state, event)
        case events.CheckpointWritten() if event.learner == state.learner:
            disk = replace(state.disk, recorded=checkpoints.record_of(event, state.position))
            return _on_own_checkpoint(replace(state, disk=disk), event)
        # The source is the subject in.RUN.REGION.SENDER.
        case events.MessageRefused() if event.source.split(".")[3:4] == [state.learner]:
            return replace(state, complaint=event.reason)
        case events.RunOpened():
            return replace(state, rules=event.rules)
        case events.SettingsChanged():
            return replace(state, changes=with_change(state.changes, event, state.clock.round))
        case events.RoundOpened():
            return rounds.on_round_opened(state, event)
        case events.WindowClosed():
            return rounds.on_window_closed(state, event)
        case events.FragmentMerged():
            return rounds.on_fragment_merged(state, event)
        case events.VersionStored():
            return rounds.on_version_stored(state, event)
        case events.MergeAbandoned():
            return rounds.on_merge_abandoned(state, event)
        case events.BuffersStored() if state.buffers is None or state.buffers.step < event.step:
            return replace(state, buffers=event)
        case events.RunClosing():
            return replace(state, closing=True)
        case events.RunClosed():
            # Nothing is merged any more. A learner that is leaving needs no final model.
            state = replace(state, closing=True, closed=event, making=(), drafts=())
            return state if state.leaving else replace(state, refresh="close")
        case _:
            return state


def _on_leave_requested(state: LearnerState, event: local.LeaveRequested) -> LearnerState:
    """Begins to leave. Uploads are given up, but stored deltas are still submitted."""
    if state.leaving is not None:  # the first reason stands
        return state
    return checkpoints.on_leave(replace(state, leaving=event.leaving, making=(), refresh=""))


def _on_model_loaded(state: LearnerState, event: local.ModelLoaded) -> LearnerState:
    """Makes the loaded versions the first anchors, and notes the nonce of the join to come."""
    assert not state.incarnation and len(event.nonce) == 16
    fragments = tuple(
        replace(fragment, anchor=Anchor(version, state.learner_step, state.tokens_trained))
        for fragment, version in zip(state.fragments, event.versions, strict=True)
    )
    return replace(state, fragments=fragments, nonce=event.nonce, clock=event.progress)


def _count_copies(state: LearnerState) -> LearnerState:
    """Updates the number of copies in host memory, which only carry keeps for long."""
    if not state.opening.run.adoption.carry:
        return state
    if state.refresh:  # it overwrites everything, so the boundary keeps no copy for it
        return replace(state, copies_held=0)
    return replace(state, copies_held=sum(map(len, copies_in_use(state))))


def _on_downloaded(state: LearnerState, event: local.Downloaded) -> LearnerState:
    """Counts a download's bytes, and takes a sample of the bandwidth from it."""
    size_bytes = event.patch_bytes + event.version_bytes
    samples = traffic.with_bandwidth_sample(state.down_bandwidths, size_bytes, event.busy_seconds)
    return traffic.add(
        replace(state, down_bandwidths=samples),
        patches_down=event.patch_bytes,
        versions_down=event.version_bytes,
        checkpoints_down=event.checkpoint_bytes,
    )


def _on_step_trained(state: LearnerState, event: local.StepTrained) -> LearnerState:
    """Counts a step and its tokens, and updates the step time and the recent learning rates.

    A long step after H steady ones is a pause, and stays out of the step time. That time paces the
    rounds, so a pause in it would put more than H steps between versions. Long steps that come more
    often are part of the learner's speed.
    """
    assert state.incarnation and event.tokens >= 0 and event.step_seconds >= 0
    average = state.step_seconds
    is_long = average is not None and event.step_seconds > PAUSE_STEPS_MIN * average
    is_pause = is_long and state.steady_steps >= state.opening.run.inner_steps
    run = settings_at(state.opening.run, state.changes, state.clock.round)
    earlier, current = state.lr_fractions
    # Two buckets keep the highest learning rate of at least H steps, which a delta spans.
    if state.learner_step % run.inner_steps == 0:
        earlier, current = current, 0.0
    return replace(
        state,
        learner_step=state.learner_step + 1,
        idle_steps=state.idle_steps + state.is_idle,
        tokens_trained=state.tokens_trained + event.tokens,
        cursor=event.cursor,
        loss=event.loss,
        cooldown=outer_cooldown(run, state.clock.step, state.clock.tokens, event.lr_fraction),
        lr_fractions=(earlier, max(current, event.lr_fraction)),
        adam_rate=event.adam_rate,
        work=event.work,
        step_seconds=average if is_pause else moving_average(average, event.step_seconds),
        steady_steps=0 if is_long else state.steady_steps + 1,
        disk=replace(state.disk, since_seconds=state.disk.since_seconds + event.step_seconds),
    )


def _on_learner_joined(state: LearnerState, event: events.LearnerJoined) -> LearnerState:
    """Begins this incarnation at its own join, and ends it at a later join under the same id."""
    # The join of another process. One from before this incarnation changes nothing.
    if event.nonce != state.nonce:
        return replace(state, ended_by=state.position) if state.incarnation else state
    # Admission sets the counters, which a late message of the last incarnation may have moved since
    # the model was loaded. The anchors follow them.
    state = residuals.restore(state, state.restored)  # drops those that were not restored
    fragments = tuple(
        replace(
            fragment,
            anchor=Anchor(fragment.anchor.version, event.learner_step, event.tokens_trained),
        )
        for fragment in state.fragments
    )
    others = state.others
    if event.shares:  # only then does the join give the run's tokens
        others = OthersTokens(max(0, event.run_tokens - event.tokens_trained))
    return replace(
        state,
        incarnation=state.position,
        joined=event,
        fragments=fragments,
        learner_step=event.learner_step,
        tokens_trained=event.tokens_trained,
        cursor=event.cursor,
        checkpointed_step=event.learner_step,
        reported_tokens=event.tokens_trained,
        shares=event.shares,
        others=others,
    )


def _on_learner_left(state: LearnerState, event: events.LearnerLeft) -> LearnerState:
    """Notes that this incarnation has left, or continues from where an earlier one left."""
    if not state.incarnation:
        # Only deltas report the script's step, and the script has trained on since the last one.
        if state.work and state.work.step:
            trained = max(0, event.learner_step - event.idle_steps - state.learner_step)
            steps = {"step": state.work.step + trained, "global_step": event.global_step}
            state = replace(state, work=state.work.model_copy(update=steps))
        return _continue_counters(state, event)
    if event.incarnation != state.incarnation:
        return state
    return replace(outbox.on_message_recorded(state, event.said), left=True)


def _on_learner_lost(state: LearnerState, event: events.LearnerLost) -> LearnerState:
    """Notes that the syncer has declared this incarnation silent, or has quarantined it.

    Silence ends with the next message on the tape; a quarantine ends the incarnation.
    """
    if not state.incarnation or event.incarnation != state.incarnation:
        return state
    if event.reason == "quarantined":
        why = event.why or "unfit deltas"
        return replace(state, ended_by=state.position, quarantined_for=why)
    return replace(state, lost=True)


def _on_delta_offered(state: LearnerState, event: events.DeltaOffered) -> LearnerState:
    """Notes that a delta of this learner is on the tape, which lets the next message be sent."""
    if not state.incarnation:  # it is a delta of an earlier incarnation
        state = replace(state, work=event.work)
        return residuals.add_earlier_delta(_continue_counters(state, event), event)
    if event.incarnation != state.incarnation:
        return state
    sent = (*state.sent, residuals.sent_delta(state.position, event))
    tokens = max(state.reported_tokens, event.tokens_trained)
    state = outbox.on_journal_recorded(state, event.journal)
    return replace(outbox.on_message_recorded(state, event.said), sent=sent, reported_tokens=tokens)


def _continue_counters(
    state: LearnerState, message: events.DeltaOffered | events.LearnerLeft
) -> LearnerState:
    """Raises step and tokens to those of an earlier incarnation's message, and takes its cursor."""
    steps = [adoption.learner_step for adoption in message.adopted]
    tokens = [adoption.tokens_trained for adoption in message.adopted]
    return replace(
        state,
        cursor=message.cursor if message.learner_step >= state.learner_step else state.cursor,
        learner_step=max(state.learner_step, message.learner_step, *steps),
        tokens_trained=max(state.tokens_trained, message.tokens_trained, *tokens),
        moved_earlier=message.traffic or state.moved_earlier,
    )


def _on_checkpoint_stored(state: LearnerState, event: events.CheckpointStored) -> LearnerState:
    """Remembers any learner's newest checkpoint in the store, which a join may restore."""
    stored = checkpoints.record_of(event, state.position)
    state = replace(state, checkpoints={**state.checkpoints, event.learner: stored})
    if event.learner != state.learner:
        return state
    if not state.incarnation:  # the last report of an earlier incarnation does not count it yet
        moved = traffic.plus(state.moved_earlier, checkpoints_up=stored.bytes)
        state = replace(state, moved_earlier=moved)
    return _on_own_checkpoint(state, event)


def _on_own_checkpoint(
    state: LearnerState, event: events.CheckpointStored | events.CheckpointWritten
) -> LearnerState:
    """Notes that the message of a checkpoint is on the tape, if this incarnation has sent it."""
    if event.incarnation != state.incarnation:
        return state
    state = outbox.on_journal_recorded(state, event.journal)
    return outbox.on_message_recorded(state, event.said)
