"""Decides which message a learner sends next, and builds it.

Messages of an incarnation are numbered 1, 2, 3 ... in their field `said`, and sent one at a time:
each stays in `state.in_flight`, and is resent unchanged, until it or its refusal is on the tape. A
message names only durable blobs: stored deltas and checkpoints wait for their turn in
`state.drafts`.

Messages also carry `Adoption`s, which report the merged versions that the learner has applied, and
pieces of the script's journal (see `learner.journal`).
"""

from __future__ import annotations

import math
from typing import Any

from decodiloco.config.rate_schedule import RATE_FLOOR
from decodiloco.learner.machine import checkpoints, traffic
from decodiloco.learner.machine.commands import is_mergeable
from decodiloco.learner.machine.state import DraftCheckpoint, DraftDelta, LearnerState
from decodiloco.rules_versions import rules_of
from streams.event_parts import JOURNAL_BYTES_MAX, LOW_RATE_MIN, Adoption, Moments, ScriptWork
from streams.events import (
    CheckpointStored,
    CheckpointWritten,
    DeltaOffered,
    LearnerJoined,
    LearnerLeft,
    LearnerMessage,
)
from streams.value import replace

ADOPTIONS_MAX = 64  # the limit of `adopted` and `held` in an event
OFFSET_BYTES = 5  # at the start of a piece of the journal
RESIDUALS_BESIDE_JOURNAL_MAX = 512  # more leave it no room in the message of a checkpoint


def has_message(state: LearnerState) -> bool:
    """Whether `next_message` has one: a draft or the leave is due, and nothing is in flight.

    `LearnerLeft` is an incarnation's last message, so it waits for a checkpoint being stored.
    """
    is_member = state.incarnation and not state.ended_by and not state.left
    if not is_member or state.in_flight is not None:
        return False
    may_leave = state.leaving and (state.closed or not checkpoints.is_under_way(state))
    return bool(state.drafts or may_leave)


def next_message(state: LearnerState) -> LearnerMessage | None:
    """The message to send now, if there is one."""
    if not has_message(state):
        return None
    if not state.drafts:
        return _learner_left(state)
    draft = state.drafts[0]
    if isinstance(draft, DraftDelta):
        return _delta_offered(state, draft)
    return _checkpoint_message(state, draft)


def join_message(
    state: LearnerState, region: str, fingerprint: str, moments: Moments
) -> LearnerJoined:
    """The message that starts an incarnation, with the counters at which the tape has the last one.

    Build a new one for each attempt: a late message of the last incarnation may move the counters.
    """
    return LearnerJoined(
        learner=state.learner,
        # Admission fills in the slot.
        slot=0,
        nonce=state.nonce,
        seen=state.position,
        region=region,
        layout_digest=state.opening.layout.digest,
        fingerprint=fingerprint[:400],
        cursor=state.cursor,
        learner_step=state.learner_step,
        tokens_trained=state.tokens_trained,
        versions=state.versions,
        moments=moments,
    )


def on_message_sent(state: LearnerState, message: LearnerMessage) -> LearnerState:
    """Puts the next message in flight, and removes its draft and its reports from the queues."""
    assert state.in_flight is None
    assert isinstance(message, DeltaOffered | CheckpointStored | CheckpointWritten | LearnerLeft)
    assert message.said == state.said + 1, "messages are numbered without gaps"
    reported = message.adopted if isinstance(message, DeltaOffered | LearnerLeft) else ()
    return replace(
        state,
        said=message.said,
        in_flight=message,
        drafts=state.drafts if isinstance(message, LearnerLeft) else state.drafts[1:],
        adoptions=tuple(adoption for adoption in state.adoptions if adoption not in reported),
    )


def on_message_recorded(state: LearnerState, number: int) -> LearnerState:
    """Notes that this message, or its refusal, is on the tape, so that the next may be sent."""
    # A leaving learner may have sent its next message already (`InFlightReleased`).
    is_in_flight = state.in_flight is not None and getattr(state.in_flight, "said", 0) == number
    return replace(state, in_flight=None if is_in_flight else state.in_flight, lost=False)


def on_journal_recorded(state: LearnerState, piece: bytes) -> LearnerState:
    """Drops from the unsent journal what this piece has put on the tape.

    Pieces overlap if a leaving learner has sent one before the tape had the last.
    """
    offset, recorded = split_journal_piece(piece)
    end = offset + len(recorded)
    if end <= state.journal_offset:
        return state
    return replace(state, journal=state.journal[end - state.journal_offset :], journal_offset=end)


def split_journal_piece(piece: bytes) -> tuple[int, bytes]:
    """A piece's offset in the incarnation's journal, and its bytes."""
    return int.from_bytes(piece[:OFFSET_BYTES]), piece[OFFSET_BYTES:]


def _journal_piece(state: LearnerState) -> bytes:
    """As much of the unsent journal as fits into a message, after its offset; empty if none."""
    if not state.journal:
        return b""
    return (state.journal_offset.to_bytes(OFFSET_BYTES) + state.journal)[:JOURNAL_BYTES_MAX]


def _delta_offered(state: LearnerState, draft: DraftDelta) -> DeltaOffered:
    """The message that submits a stored delta, with the learner's measurements and reports."""
    copy = draft.copy
    adopted = _reportable_adoptions(state, draft)
    return DeltaOffered(
        learner=state.learner,
        incarnation=state.incarnation,
        said=state.said + 1,
        seen=state.position,
        round=draft.round,
        fragment=copy.fragment,
        base_version=copy.base.version,
        learner_step=copy.learner_step,
        inner_steps=copy.inner_steps,
        tokens=copy.tokens,
        tokens_trained=copy.tokens_trained,
        step_seconds=state.step_seconds or 0.0,
        upload_seconds=state.upload_seconds or 0.0,
        loss=copy.loss,
        cursor=copy.cursor,
        adopted=adopted,
        # For readers of the tape only: the syncer checks these, but does not apply them.
        held=tuple(report for report in state.adoptions if report not in adopted)[:ADOPTIONS_MAX],
        residuals=copy.residuals,
        manifest=draft.manifest,
        traffic=traffic.to_report(state),
        line=traffic.bandwidth_to_report(state),  # the stored name of the bandwidth
        cooldown=state.cooldown,
        low_rate=_low_rate(state, draft.movement, copy.inner_steps),
        work=_work_to_report(state),
        journal=_journal_piece(state),
    )


def _work_to_report(state: LearnerState) -> ScriptWork | None:
    """The script's progress, without the fields that the run's rules version does not know."""
    rules = rules_of(state.rules)
    if state.work is None or not rules.shares_by_speed:
        return None
    if rules.follows_the_script:
        return state.work
    unknown = {"global_step": 0, "rate": 0.0}
    if not rules.counts_script_steps:
        unknown |= {"step": 0, "epoch": 0, "split_speedup": 0.0}
    return state.work.model_copy(update=unknown)


def _checkpoint_message(state: LearnerState, draft: DraftCheckpoint) -> LearnerMessage:
    """The message that announces a checkpoint, on the learner's disk or in the store."""
    record = draft.record
    fields: dict[str, Any] = {
        "learner": state.learner,
        "incarnation": state.incarnation,
        "said": state.said + 1,
        "learner_step": record.learner_step,
        "step": record.step,
        "residuals": record.residuals,
        "manifest": record.manifest,
        "parts": record.parts,
    }
    if len(record.residuals) <= RESIDUALS_BESIDE_JOURNAL_MAX:
        fields["journal"] = _journal_piece(state)
    if not draft.is_on_disk:
        return CheckpointStored(**fields)
    held = tuple(report for report in state.adoptions if report.learner_step <= record.learner_step)
    # The parts need the room, and a learner of several ranks cannot be retrained anyway.
    held = () if record.parts else held[:ADOPTIONS_MAX]
    return CheckpointWritten(**fields, tokens_trained=draft.tokens_trained, held=held)


def _learner_left(state: LearnerState) -> LearnerLeft:
    """The incarnation's last message: its counters, and the applied versions not reported yet."""
    assert state.leaving is not None
    return LearnerLeft(
        learner=state.learner,
        incarnation=state.incarnation,
        said=state.said + 1,
        seen=state.position,
        reason=state.leaving.reason,
        learner_step=state.learner_step,
        tokens_trained=state.tokens_trained,
        cursor=state.cursor,
        adopted=state.adoptions[:ADOPTIONS_MAX],
        digest=state.leaving.digest,
        traffic=traffic.to_report(state),
        idle_steps=state.idle_steps if rules_of(state.rules).counts_script_steps else 0,
        global_step=state.global_step,
    )


def _reportable_adoptions(state: LearnerState, draft: DraftDelta) -> tuple[Adoption, ...]:
    """The applied versions that a delta reports, in order; if too many, its fragment's first.

    A report waits for deltas of the same fragment that were copied before it, sent or not yet made:
    otherwise the tape would have their steps overwritten before they are submitted. It also waits
    if the version was applied after this delta's copy: the next incarnation continues from the
    cursor of the newest reported step, and this delta has the cursor of its copy.
    """
    copy = draft.copy
    drafts = (other for other in state.drafts if isinstance(other, DraftDelta) and other != draft)
    waiting = [*state.making, *(other.copy for other in drafts)]
    for fragment in state.fragments:
        if fragment.copy is not None and is_mergeable(state, fragment.copy):
            waiting.append(fragment.copy)
    free = [
        adoption
        for adoption in state.adoptions
        if adoption.learner_step <= copy.learner_step
        and not any(
            other.fragment == adoption.fragment and other.learner_step <= adoption.learner_step
            for other in waiting
        )
    ]
    if len(free) <= ADOPTIONS_MAX:
        return tuple(free)
    # The syncer checks the delta's base against this fragment's reports, so those must be included.
    free.sort(key=lambda adoption: adoption.fragment != copy.fragment)
    chosen = free[:ADOPTIONS_MAX]
    return tuple(adoption for adoption in state.adoptions if adoption in chosen)


def _low_rate(state: LearnerState, movement: float, steps: int) -> float:
    """A factor below 1 if the delta is short for a tiny learning rate or vanishing gradients.

    Under Adam, even noise moves an element by about lr * √steps, unless the gradients are below
    epsilon. If the merge took such a delta as its reference, it would exclude all later ones as too
    long. A learning rate or movement of 0 may be unknown, and is ignored.
    """
    if not rules_of(state.rules).compares_like_work:
        return 1.0
    walk = state.adam_rate * math.sqrt(steps)
    fractions = max(state.lr_fractions), movement / walk if walk else 0.0
    low = [fraction / RATE_FLOOR for fraction in fractions if 0 < fraction < RATE_FLOOR]
    return max(LOW_RATE_MIN, math.prod(low, start=1.0))
