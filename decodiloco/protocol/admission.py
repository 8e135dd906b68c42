"""Decides which event an inbox message becomes.

Only the leader writes to the tape. Learners, evaluators and operators send it messages through an
inbox, and `admit` gives each of them one of three results:

- `Admitted`: it is recorded. A refused delta becomes a DeltaRefused, so that its learner stops
  resending it.
- `Ignored`: it is already on the tape, or no longer relevant.
- `InvalidMessage`: it is unreadable, inconsistent or sent under another id, and is only counted.

A message's `said` is its sequence number within the sender's incarnation, and `seen` the last
position that the sender had read. Reasons are recorded on the tape, so their texts must not change.
"""

from __future__ import annotations

import operator
from typing import assert_never

from decodiloco.protocol import delta_checks, senders, steering
from decodiloco.protocol.shares import furthest_counts, is_slot_reserved, shares_of
from decodiloco.protocol.state import Learner, RunState
from decodiloco.rules_versions import rules_of
from streams.codec import decode_message
from streams.errors import Unreadable, UsageError
from streams.event_parts import Shares
from streams.events import (
    BuffersStored,
    CheckpointStored,
    CheckpointWritten,
    DeltaOffered,
    DeltaRefused,
    EvaluationReported,
    Event,
    LearnerJoined,
    LearnerLeft,
    LearnerMessage,
    MetricReported,
    RetentionAsked,
    RunClosing,
    SettingsChanged,
    sender_of,
)
from streams.inbox import InboxMessage
from streams.sanitize import sanitize
from streams.value import Value

LEARNERS_MAX = 1024  # learner ids per run: one event may have to name all of them
# Evaluators and operators choose their own names, and the state keeps an entry for each name.
SENDERS_MAX = 1024


class Admitted(Value):
    """The message becomes this event, which may be a DeltaRefused."""

    event: Event


class Ignored(Value):
    """The message is a duplicate or no longer relevant."""

    reason: str


class InvalidMessage(Value):
    """The message cannot be accepted; it is counted under its inbox subject."""

    subject: str  # names the inbox and the sender
    reason: str


AdmissionResult = Admitted | Ignored | InvalidMessage
_MessageWithPosition = LearnerJoined | LearnerLeft | DeltaOffered


def admit(state: RunState, received: InboxMessage) -> AdmissionResult:
    """Validates an inbox message against the state of the run."""
    # The sender chooses its own name, and the subject may end up in an event and in logs.
    subject = f"in.{state.run}.{received.source.inbox}.{sanitize(received.sender)}"[:300]
    inbox_id, sequence = state.inboxes.get(received.source.inbox, ("", 0))
    # `life` is the id of the inbox. A recreated inbox has a new id and counts from the start.
    if inbox_id == received.source.life and received.source.sequence <= sequence:
        return Ignored("already read from this inbox")
    try:
        message = decode_message(received.payload)
    except Unreadable as error:
        return InvalidMessage(subject, str(error)[:200])
    # The server's permissions apply to the subject only, so the payload must agree with it.
    if sender_of(message) != received.sender or message.kind != received.kind:
        return InvalidMessage(subject, "said under another's id or kind")
    return _admit_decoded(state, message, received, subject)


def _admit_decoded(
    state: RunState, message: LearnerMessage, received: InboxMessage, subject: str
) -> AdmissionResult:
    """Applies the checks that all messages share, then those of the message's kind."""
    if isinstance(message, _MessageWithPosition) and message.seen > state.position:
        # The tape was restored to an earlier position while the sender was running.
        return InvalidMessage(subject, "it has seen facts that this tape does not hold")
    if not rules_of(state.rules).spares_the_line and _needs_rules_3(message):
        return InvalidMessage(subject, f"a message that rules {state.rules} do not have")
    if isinstance(message, senders.NonLearnerMessage):
        return _admit_non_learner_message(state, message, subject)
    match message:
        case LearnerJoined():
            return _admit_join(state, message, received, subject)
        case LearnerLeft() | DeltaOffered() | CheckpointStored() | CheckpointWritten():
            learner = state.learners.get(message.learner)
            if learner is None:
                return InvalidMessage(subject, "this learner has not joined")
            # A learner resends until it reads its message back, so the inbox may hold it twice.
            if message.incarnation == learner.incarnation and message.said <= learner.said:
                return Ignored("already on the tape")
            if isinstance(message, DeltaOffered):
                return _admit_delta(state, learner, message)
            return _admit_leave_or_checkpoint(state, learner, message, subject)
        case _:
            assert_never(message)


def _needs_rules_3(message: LearnerMessage) -> bool:
    """Whether the message has content that the releases before rules 3 cannot read."""
    match message:
        case LearnerJoined(moments=moments):
            return bool(moments.position or moments.place)
        case DeltaOffered():
            return message.traffic is not None or message.line is not None
        case LearnerLeft():
            return message.traffic is not None
        case _:
            return isinstance(message, CheckpointWritten)


def _is_named_result(message: LearnerMessage) -> bool:
    """Whether the message is a result that the releases before rules 7 cannot read."""
    if isinstance(message, EvaluationReported):
        return bool(message.name or message.is_score or message.global_step)
    return isinstance(message, MetricReported)


def _admit_join(
    state: RunState, message: LearnerJoined, received: InboxMessage, subject: str
) -> AdmissionResult:
    """Admits a join, completed with the slot and counters that the new incarnation starts from.

    Step, tokens and cursor come from the state, not from the message: a running incarnation keeps
    advancing them, so a joiner that had to match them could never replace it. Only a joiner that
    has seen the newest incarnation may replace it, so that a late duplicate of an old
    LearnerJoined cannot end a healthy incarnation.

    A fork begins with the parent's slots and cursors.
    """
    known = state.learners.get(message.learner)
    if known is not None and known.nonce == message.nonce:
        return Ignored("this incarnation has already joined")
    if known is not None and message.seen < known.incarnation:
        return Ignored("sent before the newest incarnation joined")
    if state.closed is not None:
        return InvalidMessage(subject, "the run is closed")
    if message.layout_digest != state.layout.digest:
        return InvalidMessage(subject, "the model's layout is not the run's")
    if message.region != received.source.inbox:
        return InvalidMessage(subject, f"joins region {message.region} in another's inbox")
    if not _versions_exist(state, message.versions):
        return InvalidMessage(subject, "joins at versions that do not exist")
    inherited = state.opening.inherited
    origin = known or inherited.get(message.learner)
    id_count = len(state.learners.keys() | inherited.keys())
    if origin is None and id_count >= LEARNERS_MAX:
        return InvalidMessage(subject, f"this run has {LEARNERS_MAX} learners; take the id of one")
    slot = origin.slot if origin else id_count
    # The first learners begin at the start, with equal parts (`stripe_of`). A later one must know
    # its part of the data, and the run's progress, before the next round tells it.
    is_first = len(state.learners) < state.config.learners_min or is_slot_reserved(state, slot)
    shares: Shares = () if is_first else shares_of(state, 0, slot)
    from_state: dict[str, object] = {
        "slot": slot,
        "shares": shares,
        "run_tokens": state.tokens if shares else 0,
        "counts": None if is_first else furthest_counts(state),
        "learner_step": known.learner_step if known else 0,
        "tokens_trained": known.tokens_trained if known else 0,
        "cursor": origin.cursor if origin else b"",
    }
    return Admitted(message.model_copy(update=from_state))


def _admit_non_learner_message(
    state: RunState, message: senders.NonLearnerMessage, subject: str
) -> AdmissionResult:
    """Validates a message that `senders` numbers, such as an operator's or an evaluator's."""
    # The number 0 marks the leader's own events, which no sender may imitate.
    if message.said < 1 or message.life < 1:
        return InvalidMessage(subject, "life and said begin at 1")
    if senders.is_recorded(state, message):
        return Ignored("already on the tape")
    if message.speaker not in state.speakers and len(state.speakers) >= SENDERS_MAX:
        return InvalidMessage(subject, f"this run has heard {SENDERS_MAX} speakers")
    if isinstance(message, SettingsChanged):
        if steering.is_late_correction(state, message):
            return Ignored("the run has its end")  # that learner is warned when it joins
        try:
            return Admitted(steering.admitted_change(state, message))
        except UsageError as error:
            return InvalidMessage(subject, sanitize(str(error))[:200])
    if isinstance(message, RunClosing) and state.closing is not None:
        return Ignored("the run is already closing")
    # A closing run raises no further horizon, so the request would have no effect.
    if isinstance(message, RetentionAsked) and state.closing is not None:
        return InvalidMessage(subject, "a run that closes keeps what it has")
    if isinstance(message, EvaluationReported) and not _could_have_existed(state, message):
        return InvalidMessage(subject, "evaluates versions that never stood")
    if not rules_of(state.rules).names_results and _is_named_result(message):
        return InvalidMessage(subject, f"a message that rules {state.rules} do not have")
    if isinstance(message, MetricReported) and message.step > state.step:
        return InvalidMessage(subject, "a result of a merge that has not happened")
    if isinstance(message, BuffersStored):
        if not rules_of(state.rules).keeps_buffers:
            return InvalidMessage(subject, f"a message that rules {state.rules} do not have")
        if message.step > state.step:
            return InvalidMessage(subject, "buffers of a merge that has not happened")
    return Admitted(message)


def _could_have_existed(state: RunState, message: EvaluationReported) -> bool:
    """Whether these versions can have been the newest at that step: a merge adds one version."""
    return (
        _versions_exist(state, message.versions)
        and state.opening.step <= sum(message.versions) == message.step <= state.step
        and message.tokens <= state.tokens
    )


def _versions_exist(state: RunState, versions: tuple[int, ...]) -> bool:
    """Whether there is one version for each fragment, and none is newer than the newest."""
    return len(versions) == len(state.fragments) and all(
        map(operator.le, versions, state.versions, strict=False)
    )


def _admit_leave_or_checkpoint(
    state: RunState,
    learner: Learner,
    message: LearnerLeft | CheckpointStored | CheckpointWritten,
    subject: str,
) -> AdmissionResult:
    """Admits a leave or a checkpoint of the running incarnation, if its counters are possible."""
    # A lost learner has not ended: it may have been paused or cut off.
    has_ended = learner.status in ("left", "quarantined")
    if message.incarnation != learner.incarnation or has_ended:
        return Ignored("sent by an incarnation that has ended")
    if isinstance(message, LearnerLeft):
        error = delta_checks.leave_error(state, learner, message)
        if error is not None:
            return InvalidMessage(subject, error)
    elif message.step > state.step or message.learner_step < learner.joined_step:
        return InvalidMessage(subject, "a checkpoint of a step that was not")
    return Admitted(message)


def _admit_delta(state: RunState, learner: Learner, message: DeltaOffered) -> AdmissionResult:
    """Admits a valid delta as it is, and any other as a DeltaRefused with the reason."""
    reason = delta_checks.refusal_reason(state, learner, message)
    if reason is None:
        return Admitted(message)
    return Admitted(
        DeltaRefused(
            learner=message.learner,
            incarnation=message.incarnation,
            said=message.said,
            round=message.round,
            fragment=message.fragment,
            learner_step=message.learner_step,
            inner_steps=message.inner_steps,
            tokens=message.tokens,
            tokens_trained=message.tokens_trained,
            reason=reason[:200],
        )
    )
