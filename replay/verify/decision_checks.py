"""Repeats the syncer's decisions and compares them with the tape.

Admission and pending commands depend only on the state before an event, so they give the recorded
event again. Measured durations are taken from the event.
"""

from __future__ import annotations

from typing import TypeGuard

from decodiloco.protocol.admission import Admitted, admit
from decodiloco.protocol.commands import (
    BeginClosing,
    ChangeQuorum,
    ChangeSettings,
    CloseWindow,
    DeclareLost,
    OpenRound,
    pending_commands,
)
from decodiloco.protocol.draft_events import MeasuredWaits, TimedCommand, from_timed_command
from decodiloco.protocol.state import RunState
from decodiloco.protocol.steering import check_final_change
from replay.errors import Differs
from streams.codec import encode_event
from streams.envelope import Envelope
from streams.errors import UsageError
from streams.events import (
    Event,
    LearnerLost,
    LearnerMessage,
    QuorumChanged,
    RoundOpened,
    RunClosing,
    SettingsChanged,
    WindowClosed,
    sender_of,
)
from streams.inbox import InboxMessage

TimedEvent = RoundOpened | WindowClosed | LearnerLost | QuorumChanged | SettingsChanged | RunClosing


def check_decision(before: RunState, envelope: Envelope) -> None:
    """Raises Differs when the syncer would not have written this event in this state."""
    event = envelope.event
    match event:
        # A closed run has no syncer. `retain --pin` writes this event itself.
        case SettingsChanged() if before.closed is not None:
            try:
                check_final_change(before, event)
            except UsageError as error:
                raise Differs(f"{event.kind} is refused: {error}", envelope.position) from None
        # The syncer's own decisions. `said`, a sender's message number, is 0 for those.
        case (
            RoundOpened()
            | WindowClosed()
            | LearnerLost()
            | QuorumChanged()
            | SettingsChanged(said=0)
            | RunClosing(said=0)
        ):
            _check_pending(before, event, envelope)
        case _ if isinstance(event, LearnerMessage):
            _check_admitted(before, event, envelope)
        case _:
            pass


def _check_admitted(before: RunState, event: LearnerMessage, envelope: Envelope) -> None:
    """Raises Differs unless the syncer would admit this learner's message, unchanged."""
    if envelope.source is None:
        raise Differs(f"{event.kind} has no source inbox", envelope.position)
    message = InboxMessage(envelope.source, sender_of(event), event.kind, encode_event(event))
    verdict = admit(before, message)
    if not isinstance(verdict, Admitted):
        raise Differs(f"{event.kind} would not be admitted: {verdict.reason}", envelope.position)
    if verdict.event != event:
        difference = _describe_difference(event, verdict.event)
        raise Differs(f"{event.kind} would be admitted with {difference}", envelope.position)


def _check_pending(before: RunState, event: TimedEvent, envelope: Envelope) -> None:
    """Raises Differs unless the syncer, in the state `before`, would write exactly this event.

    Its state machine lists the commands that are pending. The one for this event is carried out
    again, with the durations that the event has recorded.
    """
    waits = _recorded_waits(event)
    drafts = (
        from_timed_command(command, waits, envelope.writer)
        for command in pending_commands(before)
        if _is_command_for(command, event)
    )
    draft = next(drafts, None)
    expected = None if draft is None else draft.decide(before)
    if expected is None:
        raise Differs(f"{event.kind} was not pending at this position", envelope.position)
    if expected != event:
        difference = _describe_difference(event, expected)
        raise Differs(f"{event.kind} would be written with {difference}", envelope.position)


def _is_command_for(command: object, event: TimedEvent) -> TypeGuard[TimedCommand]:
    """Whether carrying out the command writes an event of this kind and subject."""
    match event, command:
        case (
            (RoundOpened(), OpenRound())
            | (RunClosing(), BeginClosing())
            | (QuorumChanged(), ChangeQuorum())
            | (SettingsChanged(), ChangeSettings())
        ):
            return True
        case WindowClosed(), CloseWindow():
            return command.round == event.round
        case LearnerLost(), DeclareLost():
            return command.learner == event.learner
        case _:
            return False


def _recorded_waits(event: TimedEvent) -> MeasuredWaits:
    """The durations in an event. They were measured, so they cannot be recomputed."""
    match event:
        case WindowClosed():
            return MeasuredWaits(event.quorum_seconds, event.waited_seconds)
        case LearnerLost():
            return MeasuredWaits(waited_seconds=event.silent_seconds)
        case _:
            return MeasuredWaits()


def _describe_difference(recorded: Event, expected: Event) -> str:
    """The first field in which two events differ."""
    if recorded.kind != expected.kind:
        return f"kind {expected.kind}"
    on_tape = recorded.model_dump()
    recomputed = expected.model_dump()
    name = next(name for name in on_tape if on_tape[name] != recomputed[name])
    return f"{name} {_shorten(recomputed[name])}; the tape has {_shorten(on_tape[name])}"


def _shorten(value: object) -> str:
    return value.hex()[:16] if isinstance(value, bytes) else str(value)[:80]
