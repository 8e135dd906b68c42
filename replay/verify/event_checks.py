"""Checks of an event against the state before it, whatever its blobs hold.

`check_decision` repeats the syncer's decisions and compares them with the tape. Admission and
pending commands depend only on the state before an event, so they give the recorded event again.
Measured durations are taken from the event.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass, field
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
from decodiloco.protocol.stored_versions import stored_of, version_stored
from decodiloco.rules_versions import rules_of
from replay.errors import Differs
from replay.invariants import rules
from streams.codec import encode_event
from streams.envelope import Envelope
from streams.errors import UsageError
from streams.events import (
    EvaluationReported,
    Event,
    EventsGivenUp,
    FragmentMerged,
    LearnerLeft,
    LearnerLost,
    LearnerMessage,
    MergeAbandoned,
    QuorumChanged,
    RoundOpened,
    RunClosed,
    RunClosing,
    SettingsChanged,
    SnapshotStored,
    SyncerTookOver,
    VersionStored,
    WindowClosed,
    sender_of,
)
from streams.inbox import InboxMessage

TimedEvent = RoundOpened | WindowClosed | LearnerLost | QuorumChanged | SettingsChanged | RunClosing


@dataclass(frozen=True, slots=True)
class TokenAccount:
    """One learner's tokens for one fragment: those trained, and their count by outcome."""

    learner: str
    fragment: int
    trained: int
    tokens_by_outcome: dict[str, int]


@dataclass(slots=True)
class EventChecker:
    """Checks every event of a tape in order; raises Differs at the first that breaks a rule.

    `self_test` is the known answer of the merge arithmetic on this machine. Evaluations are checked
    for steps from `_first_step` on, at which the fragments had `_versions`.
    """

    self_test: bytes
    _merged_tokens: dict[tuple[str, int], int] = field(default_factory=dict)
    _merge_steps: dict[int, list[int]] = field(default_factory=dict)
    _versions: tuple[int, ...] = ()
    _first_step: int = 0

    @classmethod
    def from_state(cls, self_test: bytes, state: RunState) -> EventChecker:
        """A checker of the events after `state`, whose token counts it trusts."""
        merged = {
            (name, fragment): state.learners[name].token_fates(fragment)["merged"]
            for name in sorted(state.learners)
            for fragment in range(len(state.fragments))
        }
        return cls(self_test, merged, {}, state.versions, state.step)

    def trim(self, state: RunState, steps_max: int) -> None:
        """Forgets merges so that at most twice `steps_max` are kept.

        `state` is the one after the last checked event. An evaluation of a forgotten step is no
        longer checked.
        """
        if state.step - max(self._first_step, state.opening.step) < 2 * steps_max:
            return
        self._first_step = state.step - steps_max
        versions = list(state.versions)
        for fragment, steps in self._merge_steps.items():
            del steps[: bisect_right(steps, self._first_step)]
            versions[fragment] -= len(steps)
        self._versions = tuple(versions)

    def check(self, before: RunState, envelope: Envelope) -> None:
        """Checks one event against the state before it."""
        fault = self._fault(before, envelope.event, envelope.position)
        if fault:
            raise Differs(fault, envelope.position)
        check_decision(before, envelope)

    def token_accounts(self, state: RunState) -> tuple[TokenAccount, ...]:
        """Every learner's tokens by outcome. Raises Differs when they do not add up."""
        accounts = []
        for name in sorted(state.learners):
            learner = state.learners[name]
            for fragment in range(len(state.fragments)):
                outcomes, trained = learner.token_fates(fragment), learner.tokens_trained
                merged = self._merged_tokens.get((name, fragment), 0)
                fault = rules.token_fault(name, fragment, outcomes, trained, merged)
                if fault:
                    raise Differs(fault, state.position)
                accounts.append(TokenAccount(name, fragment, trained, outcomes))
        return tuple(accounts)

    def _fault(self, before: RunState, event: Event, position: int) -> str:
        match event:
            case SyncerTookOver():
                return rules.self_test_fault(event, self.self_test)
            case WindowClosed():
                return rules.window_fault(event, before.offers, before.quorum)
            case FragmentMerged():
                window = _closed_window(before, event.round, event.fragment)
                fault = rules.merge_fault(event, window, before.merge_quorum(event.round))
                if not fault:  # only now is the fragment known to exist
                    fault = rules.version_fault(event, before.versions[event.fragment], before.step)
                if (
                    not fault
                    and (event.stored == "patch") != rules_of(before.rules).rebuilds_versions
                ):
                    fault = f"a merge of rules {before.rules} with stored = {event.stored}"
                if not fault:
                    self._count_merge(before, event)
                return fault
            case VersionStored():
                return _stored_fault(before, event)
            case MergeAbandoned():
                window = _closed_window(before, event.round)
                return rules.abandon_fault(event, window, before.merge_quorum(event.round))
            case SnapshotStored() if not 1 <= event.position < position:
                return f"a snapshot of position {event.position}, which is not before this event"
            case EventsGivenUp() if not 1 <= event.position < position:
                return f"gives up events after {event.position}, which is not before this event"
            case EvaluationReported():
                return self._evaluation_fault(before, event)
            case RunClosed():
                return rules.close_fault(event, before.step, before.versions, before.tokens)
            case LearnerLeft():
                return rules.final_model_fault(event, before.closed)
            case _:
                return ""

    def _count_merge(self, before: RunState, event: FragmentMerged) -> None:
        self._merge_steps.setdefault(event.fragment, []).append(event.step)
        for position in event.contributions:
            offer = before.offers[position]
            account = offer.learner, offer.fragment
            self._merged_tokens[account] = self._merged_tokens.get(account, 0) + offer.tokens

    def _evaluation_fault(self, before: RunState, event: EvaluationReported) -> str:
        """The evaluated versions are those right after the evaluated step."""
        if event.step > before.step or event.tokens > before.tokens:
            return (
                f"evaluates merge {event.step}, {event.tokens} tokens; the run is at merge "
                f"{before.step}, {before.tokens} tokens"
            )
        if event.step < self._first_step:
            return ""
        versions = tuple(
            first + bisect_right(self._merge_steps.get(fragment, []), event.step)
            for fragment, first in enumerate(self._versions or before.opening.versions)
        )
        if event.versions == versions:
            return ""
        return f"evaluates versions {event.versions} at merge {event.step}, which had {versions}"


def _stored_fault(before: RunState, event: VersionStored) -> str:
    """It has the digests of its merge. The state knows those of the due and the newest version."""
    fragment, first = event.fragment, before.opening.versions
    what = f"stores version {event.version} of fragment {fragment}"
    if fragment >= len(first) or not first[fragment] < event.version <= before.versions[fragment]:
        return f"{what}, which no merge has made"
    for known in (stored_of(before, fragment).due, before.fragments[fragment]):
        if known is not None and known.version == event.version:
            is_same = event == version_stored(before, fragment, known)
            return "" if is_same else f"{what} with other values than the syncer would"
    return ""


def _closed_window(state: RunState, number: int, fragment: int | None = None) -> tuple[int, ...]:
    """The offers in a round's closed window; none for an open round or another fragment's."""
    round_ = state.rounds.get(number)
    if round_ is None or fragment not in (None, round_.fragment):
        return ()
    return round_.offers


def check_decision(before: RunState, envelope: Envelope) -> None:
    """Raises Differs when the syncer would not have written this event in this state."""
    event = envelope.event
    match event:
        case SettingsChanged() if before.closed is not None:  # `retain --pin` has written it itself
            try:
                check_final_change(before, event)
            except UsageError as error:
                raise Differs(f"{event.kind} is refused: {error}", envelope.position) from None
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
    theirs, ours = recorded.model_dump(), expected.model_dump()
    name = next(name for name in theirs if theirs[name] != ours[name])
    return f"{name} {_shorten(ours[name])}; the tape has {_shorten(theirs[name])}"


def _shorten(value: object) -> str:
    return value.hex()[:16] if isinstance(value, bytes) else str(value)[:80]
