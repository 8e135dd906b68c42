"""Folds the events of the tape into a `RunState`.

Leader, standbys, `replay` and the simulator use the same `fold`. It relies on admission having
validated every message before it was recorded, and checks only the hash chain and the fence of each
record. `TRANSITIONS` maps each event type to its handler, which is given the state with the
position already advanced.

A message's `said` is its sequence number, and `adopted` lists the versions that its learner has
applied.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Literal, cast, get_args

from decodiloco.fragments.schedule import fragment_of_round
from decodiloco.protocol import (
    horizon,
    pending_deltas,
    quorum,
    rounds,
    senders,
    steering,
    stored_versions,
)
from decodiloco.protocol.horizon import HistoryEvent
from decodiloco.protocol.state import FragmentVersion, Learner, RunState
from decodiloco.protocol.token_accounts import FragmentAccount
from decodiloco.rules_versions import rules_of
from decodiloco.store.run.opening import Opening
from streams.chain import check_follows
from streams.envelope import Envelope, Source, genesis_digest
from streams.errors import ChainBroken
from streams.events import (
    BuffersStored,
    CheckpointStored,
    CheckpointWritten,
    DeltaOffered,
    DeltaRefused,
    EvaluationReported,
    EventBase,
    EventsGivenUp,
    FragmentMerged,
    HardshipInjected,
    HorizonRaised,
    LearnerJoined,
    LearnerLeft,
    LearnerLost,
    MergeAbandoned,
    MessageRefused,
    MetricReported,
    QuorumChanged,
    RetentionAsked,
    RoundOpened,
    RunClosed,
    RunClosing,
    RunOpened,
    SettingsChanged,
    SnapshotStored,
    StoreSwept,
    SyncerTookOver,
    VersionStored,
    WindowClosed,
)
from streams.value import replace

_HISTORY_EVENTS = frozenset(get_args(HistoryEvent))  # pydantic's isinstance is slow


def initial_state(opening: Opening) -> RunState:
    """The state before the first event: the initial fragments, no learners."""
    fragments = (
        FragmentVersion(outer.version, parameters, outer.momentum, residual=outer.residual)
        for parameters, outer in zip(opening.fragments, opening.outer_states, strict=True)
    )
    inherited = enumerate(opening.outer_states)
    return RunState(
        opening=opening,
        run=opening.run.name,
        step=opening.step,
        snapshot_step=opening.step,
        fragments=tuple(fragments),
        merged_steps={fragment: outer.steps for fragment, outer in inherited if outer.steps},
    )


def fold(state: RunState, envelope: Envelope) -> RunState:
    """The state after this record. Raises ChainBroken if it does not follow the previous one."""
    tip = state.digest if state.position else genesis_digest(state.run)
    check_follows(envelope, state.position, tip)
    _check_fence(state, envelope)
    inboxes = state.inboxes
    if envelope.source is not None:  # the event was a message in an inbox
        inboxes = _advance_inbox(state, envelope.source)
    state = replace(state, position=envelope.position, digest=envelope.digest, inboxes=inboxes)
    if type(envelope.event) in _HISTORY_EVENTS:
        state = horizon.count_blobs(state, cast(HistoryEvent, envelope.event))
    return TRANSITIONS[type(envelope.event)](state, envelope.event)


def _check_fence(state: RunState, envelope: Envelope) -> None:
    """Raises ChainBroken unless the record has the fence that is due: only a takeover raises it.

    It also checks that RunOpened comes first, and that a takeover keeps the rules.
    """
    event = envelope.event
    kind = type(event)
    if (kind is RunOpened) != (envelope.position == 1):
        raise ChainBroken(envelope.position, "RunOpened must be the first event and only the first")
    if kind is RunOpened and envelope.fence != 0:
        raise ChainBroken(envelope.position, "RunOpened must have fence 0")
    if kind is SyncerTookOver:
        assert isinstance(event, SyncerTookOver)
        if not event.fence == envelope.fence == state.fence + 1:
            raise ChainBroken(
                envelope.position, f"takeover with fence {event.fence} after {state.fence}"
            )
        # A newer build that takes over must continue under the rules of the run.
        if event.rules != state.rules:
            raise ChainBroken(
                envelope.position, f"rules {event.rules}; the run has rules {state.rules}"
            )
    elif envelope.fence != state.fence:
        raise ChainBroken(
            envelope.position,
            f"written with fence {envelope.fence}, but the current fence is {state.fence}",
        )


def _advance_inbox(state: RunState, source: Source) -> Mapping[str, tuple[str, int]]:
    """The inbox cursors after the message from `source`, whose `life` is the id of its inbox."""
    inbox_id, sequence = state.inboxes.get(source.inbox, (source.life, 0))
    # A recreated inbox has a new id and counts from the start. Within one id the cursor never goes
    # back, although a MessageRefused may be recorded after later messages.
    sequence = max(sequence, source.sequence) if inbox_id == source.life else source.sequence
    return {**state.inboxes, source.inbox: (source.life, sequence)}


def _on_run_opened(state: RunState, event: RunOpened) -> RunState:
    return replace(state, store=event.store, rules=event.rules)


def _on_syncer_took_over(state: RunState, event: SyncerTookOver) -> RunState:
    return replace(state, fence=event.fence, leader=event.syncer)


def _unchanged(state: RunState, _: MessageRefused | EventsGivenUp) -> RunState:
    """Handles events that only inform readers; `fold` has moved position and inbox cursor."""
    return state


def _on_learner_joined(state: RunState, event: LearnerJoined) -> RunState:
    """Starts an incarnation. A killed process sends no LearnerLeft, so this also ends the last one.

    Durations carry over, so that a restart does not disturb the pace. Penalty points do not.
    """
    state = _end_incarnation(state, event.learner)
    before = state.learners.get(event.learner)
    fragments = len(state.fragments)
    learner = Learner(
        id=event.learner,
        slot=event.slot,
        incarnation=state.position,
        nonce=event.nonce,
        region=event.region,
        status="live",
        said=0,
        joined_step=event.learner_step,
        joined_tokens=event.tokens_trained,
        learner_step=event.learner_step,
        tokens_trained=event.tokens_trained,
        cursor=event.cursor,
        loss=before.loss if before else None,
        step_seconds=before.step_seconds if before else None,
        upload_seconds=before.upload_seconds if before else None,
        fetch_seconds=before.fetch_seconds if before else None,
        adopted=event.versions,
        anchor_steps=(event.learner_step,) * fragments,
        accounts=before.accounts if before else (FragmentAccount(),) * fragments,
        traffic=before.traffic if before else None,
        line=before.line if before else None,
        work=before.work if before else None,
    )
    return state.with_learner(learner, changes_liveness=True)


def _on_learner_left(state: RunState, event: LearnerLeft) -> RunState:
    """Records a learner's last report, and ends its incarnation."""
    learner = state.learners[event.learner]
    # A learner that finishes overwrites its parameters, also with adoption.carry.
    is_finished = event.reason == "finished"
    carry = state.config.adoption.carry and not is_finished
    learner = pending_deltas.with_applied_versions(learner, event.adopted, carry)
    if is_finished and rules_of(state.rules).drops_the_last_steps:
        accounts = tuple(
            account.with_overwrite(event.tokens_trained) for account in learner.accounts
        )
        learner = replace(learner, accounts=accounts)
    learner = replace(
        learner,
        said=event.said,
        learner_step=max(learner.learner_step, event.learner_step),
        tokens_trained=max(learner.tokens_trained, event.tokens_trained),
        cursor=event.cursor,
        traffic=event.traffic or learner.traffic,
    )
    return _end_incarnation(state.with_learner(learner), event.learner)


def _on_learner_lost(state: RunState, event: LearnerLost) -> RunState:
    """Marks a learner as lost; its next message makes it live again, so no tokens are settled.

    Quarantine ends the incarnation instead, and removes its deltas from later windows.
    """
    if event.reason == "quarantined":
        state = _end_incarnation(state, event.learner, "quarantined")
        return pending_deltas.drop_quarantined_deltas(state)
    learner = replace(state.learners[event.learner], status="lost")
    return state.with_learner(learner, changes_liveness=True)


def _end_incarnation(
    state: RunState, name: str, status: Literal["left", "quarantined"] = "left"
) -> RunState:
    """Ends an incarnation: work that exists only in its live parameters is lost."""
    learner = state.learners.get(name)
    # The first join of an id has no incarnation to end.
    if learner is None:
        return state
    learner = replace(
        learner,
        status=status,
        accounts=tuple(
            account.with_incarnation_ended(learner.tokens_trained) for account in learner.accounts
        ),
    )
    return state.with_learner(learner, changes_liveness=True)


def _on_checkpoint(state: RunState, event: CheckpointStored | CheckpointWritten) -> RunState:
    """Records the sequence number. Like any message, it makes a lost learner live again."""
    before = state.learners[event.learner]
    learner = replace(before, said=event.said, status="live")
    return state.with_learner(learner, changes_liveness=before.status != "live")


def _on_fragment_merged(state: RunState, event: FragmentMerged) -> RunState:
    state = rounds.on_fragment_merged(state, event)
    return stored_versions.on_fragment_merged(state, event)


def _on_retention_asked(state: RunState, event: RetentionAsked) -> RunState:
    return horizon.on_retention_asked(senders.on_message(state, event), event)


def _on_evaluation_reported(state: RunState, event: EvaluationReported) -> RunState:
    return horizon.on_evaluation_reported(senders.on_message(state, event), event)


def _on_run_closing(state: RunState, event: RunClosing) -> RunState:
    """Begins the closing pass, which has one more round for each fragment, unless it has begun."""
    # An operator's request is a numbered message; the leader's own event has the number 0.
    if event.said:
        state = senders.on_message(state, event)
    if state.closing is not None:
        return state
    # Rounds that are open already do not count: the last pass asks for every fragment again.
    fragments = len(state.fragments)
    closing_rounds = tuple(range(state.next_round, state.next_round + fragments))
    covered = sorted(fragment_of_round(number, fragments) for number in closing_rounds)
    assert covered == list(range(fragments))
    return replace(
        state, closing=event.reason, closing_at=state.position, closing_rounds=closing_rounds
    )


def _on_run_closed(state: RunState, event: RunClosed) -> RunState:
    """Closes the run. Deltas that were too late for their fragment's last merge are left out."""
    state = pending_deltas.settle_deltas(
        state, ((position, "left_out") for position in state.offers)
    )
    return replace(state, closed=event, rounds={})


TRANSITIONS: dict[type[EventBase], Callable[[RunState, Any], RunState]] = {
    RunOpened: _on_run_opened,
    SyncerTookOver: _on_syncer_took_over,
    LearnerJoined: _on_learner_joined,
    LearnerLeft: _on_learner_left,
    LearnerLost: _on_learner_lost,
    QuorumChanged: quorum.on_quorum_changed,
    SettingsChanged: steering.on_settings_changed,
    RoundOpened: rounds.on_round_opened,
    DeltaOffered: pending_deltas.on_delta_offered,
    DeltaRefused: pending_deltas.on_delta_refused,
    WindowClosed: rounds.on_window_closed,
    FragmentMerged: _on_fragment_merged,
    VersionStored: stored_versions.on_version_stored,
    MergeAbandoned: rounds.on_merge_abandoned,
    CheckpointStored: _on_checkpoint,
    CheckpointWritten: _on_checkpoint,
    EvaluationReported: _on_evaluation_reported,
    MetricReported: senders.on_message,
    BuffersStored: senders.on_message,
    HardshipInjected: senders.on_message,
    SnapshotStored: horizon.on_snapshot_stored,
    HorizonRaised: horizon.on_horizon_raised,
    StoreSwept: horizon.on_store_swept,
    RetentionAsked: _on_retention_asked,
    RunClosing: _on_run_closing,
    RunClosed: _on_run_closed,
    MessageRefused: _unchanged,
    EventsGivenUp: _unchanged,
}
"""The handler of each event type."""
