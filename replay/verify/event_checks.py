"""Checks each event against the state before it, and the token accounts, without reading blobs."""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass, field

from decodiloco.protocol.state import RunState
from decodiloco.protocol.stored_versions import stored_of, version_stored
from decodiloco.rules_versions import rules_of
from replay.errors import Differs
from replay.invariants import rules
from replay.verify.decision_checks import check_decision
from streams.envelope import Envelope
from streams.events import (
    EvaluationReported,
    Event,
    EventsGivenUp,
    FragmentMerged,
    LearnerLeft,
    MergeAbandoned,
    RunClosed,
    SnapshotStored,
    SyncerTookOver,
    VersionStored,
    WindowClosed,
)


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
    for merges from `_first_merge` on, at which the fragments had `_versions`.
    """

    self_test: bytes
    _merged_tokens: dict[tuple[str, int], int] = field(default_factory=dict)
    _merge_numbers: dict[int, list[int]] = field(default_factory=dict)
    _versions: tuple[int, ...] = ()
    _first_merge: int = 0

    @classmethod
    def from_state(cls, self_test: bytes, state: RunState) -> EventChecker:
        """A checker that starts at a snapshot's `state`, and trusts its counts of merged tokens."""
        merged = {
            (name, fragment): state.learners[name].token_fates(fragment)["merged"]
            for name in sorted(state.learners)
            for fragment in range(len(state.fragments))
        }
        return cls(self_test, merged, _versions=state.versions, _first_merge=state.step)

    def trim(self, state: RunState, merges_max: int) -> None:
        """Bounds the memory of a long run by forgetting all but the last `merges_max` merges.

        It does so once there are twice as many. The merges serve to check which versions an
        evaluation names, so `_versions` moves on to those at the first remembered merge. `state` is
        the one after the last checked event.
        """
        if state.step - max(self._first_merge, state.opening.step) < 2 * merges_max:
            return
        self._first_merge = state.step - merges_max
        versions = list(state.versions)
        for fragment, numbers in self._merge_numbers.items():
            del numbers[: bisect_right(numbers, self._first_merge)]
            versions[fragment] -= len(numbers)
        self._versions = tuple(versions)

    def check(self, before: RunState, envelope: Envelope) -> None:
        """Checks one event against the state before it."""
        fault = self._fault(before, envelope.event, envelope.position)
        if fault:
            raise Differs(fault, envelope.position)
        check_decision(before, envelope)

    def token_accounts(self, state: RunState) -> tuple[TokenAccount, ...]:
        """Counts each learner's tokens by outcome, such as merged or lost, for every fragment.

        Raises Differs if they do not add up to the tokens that it has trained.
        """
        accounts = []
        for name in sorted(state.learners):
            learner = state.learners[name]
            for fragment in range(len(state.fragments)):
                outcomes = learner.token_fates(fragment)
                trained = learner.tokens_trained
                merged = self._merged_tokens.get((name, fragment), 0)
                fault = rules.token_fault(name, fragment, outcomes, trained, merged)
                if fault:
                    raise Differs(fault, state.position)
                accounts.append(TokenAccount(name, fragment, trained, outcomes))
        return tuple(accounts)

    def _fault(self, before: RunState, event: Event, position: int) -> str:
        """Describes the rule that an event breaks, or returns "" if it breaks none."""
        match event:
            case SyncerTookOver():
                return rules.self_test_fault(event, self.self_test)
            case WindowClosed():
                return rules.window_fault(event, before.offers, before.quorum)
            case FragmentMerged():
                fault = _merge_fault(before, event)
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
        self._merge_numbers.setdefault(event.fragment, []).append(event.step)
        for position in event.contributions:
            offer = before.offers[position]
            account = offer.learner, offer.fragment
            self._merged_tokens[account] = self._merged_tokens.get(account, 0) + offer.tokens

    def _evaluation_fault(self, before: RunState, event: EvaluationReported) -> str:
        """Describes what is wrong with an evaluation, or returns "".

        It must name the versions that the fragments had right after the evaluated merge.
        """
        if event.step > before.step or event.tokens > before.tokens:
            return (
                f"evaluates merge {event.step}, {event.tokens} tokens; the run is at merge "
                f"{before.step}, {before.tokens} tokens"
            )
        if event.step < self._first_merge:
            return ""
        first_versions = self._versions or before.opening.versions
        # A fragment's version grows by one with each of its merges up to the evaluated one.
        versions = tuple(
            first_version + bisect_right(self._merge_numbers.get(fragment, []), event.step)
            for fragment, first_version in enumerate(first_versions)
        )
        if event.versions == versions:
            return ""
        return f"evaluates versions {event.versions} at merge {event.step}, which had {versions}"


def _merge_fault(before: RunState, event: FragmentMerged) -> str:
    """Describes what is wrong with a merge's deltas, version or storage, or returns "".

    A merge is stored as a patch exactly if the run's protocol version (`rules`) rebuilds versions
    from patches.
    """
    window = _closed_window(before, event.round, event.fragment)
    if fault := rules.merge_fault(event, window, before.merge_quorum(event.round)):
        return fault
    # Only now is the fragment known to exist.
    if fault := rules.version_fault(event, before.versions[event.fragment], before.step):
        return fault
    if (event.stored == "patch") != rules_of(before.rules).rebuilds_versions:
        return f"a merge of rules {before.rules} with stored = {event.stored}"
    return ""


def _stored_fault(before: RunState, event: VersionStored) -> str:
    """Describes how a stored version differs from what its merge made, or returns "".

    Only two versions can be compared, since the state has the digests of no others: the one that is
    due to be stored, and the newest.
    """
    fragment = event.fragment
    first_versions = before.opening.versions
    what = f"stores version {event.version} of fragment {fragment}"
    was_merged = (
        fragment < len(first_versions)
        and first_versions[fragment] < event.version <= before.versions[fragment]
    )
    if not was_merged:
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
