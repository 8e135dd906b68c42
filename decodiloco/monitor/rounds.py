"""Folds events to one record per round, and one per incarnation of a learner."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from decodiloco.exact import normalize_weights
from decodiloco.merge.rules import token_weight
from streams.envelope import Envelope
from streams.errors import Corrupt
from streams.event_parts import LeftOut
from streams.events import (
    CheckpointStored,
    CheckpointWritten,
    DeltaOffered,
    DeltaRefused,
    FragmentMerged,
    LearnerJoined,
    LearnerLeft,
    LearnerLost,
    MergeAbandoned,
    RoundOpened,
    RunClosed,
    WindowClosed,
)

DeltaOutcome = Literal["waiting", "merged", "left_out", "superseded", "refused"]

SUPERSEDED = "the learner made a newer offer"
QUARANTINED = "the learner was quarantined"
TOO_LATE = "the run closed before another merge"

IncarnationEvent = (
    DeltaOffered | DeltaRefused | CheckpointStored | CheckpointWritten | LearnerLeft | LearnerLost
)


@dataclass(slots=True)
class Stamped[E]:
    """An event with its position and Unix time."""

    position: int
    time_seconds: float
    event: E


@dataclass(slots=True)
class OfferRecord:
    """An offer and its outcome. `reason` says why it was not merged; it is untrusted text."""

    position: int
    time_seconds: float
    event: DeltaOffered | DeltaRefused
    fate: DeltaOutcome = "waiting"
    reason: str = ""
    doubted: bool = False


@dataclass(slots=True)
class MergeAttempt:
    """A closed window, and the event that abandoned its merge, if one did."""

    closed: Stamped[WindowClosed]
    abandoned: Stamped[MergeAbandoned] | None = None

    @property
    def quorum_seconds(self) -> float:
        """From the window's opening to its quorum, by the clock of the leader that closed it."""
        return self.closed.event.quorum_seconds

    @property
    def grace_seconds(self) -> float:
        """From the quorum to the window's closing."""
        return max(0.0, self.closed.event.waited_seconds - self.quorum_seconds)


@dataclass(slots=True)
class RoundRecord:
    """A round. `opened` is None, and `attempts` may be empty, if the fold began after them.

    `offers` are those of its fragment that no earlier round settled, in tape order. So a late offer
    is listed by the round that decided its outcome, which is not the round that it was made for.
    """

    round: int
    fragment: int
    version: int
    opened: Stamped[RoundOpened] | None = None
    attempts: list[MergeAttempt] = field(default_factory=list)
    merged: Stamped[FragmentMerged] | None = None
    offers: list[OfferRecord] = field(default_factory=list)

    @property
    def quorum_seconds(self) -> float | None:
        """The wait for a quorum, over all attempts; None if no window has closed."""
        return sum(each.quorum_seconds for each in self.attempts) if self.attempts else None

    @property
    def grace_seconds(self) -> float | None:
        """The wait after a quorum, over all attempts; None if no window has closed."""
        return sum(each.grace_seconds for each in self.attempts) if self.attempts else None

    @property
    def first_position(self) -> int:
        """A fold that begins at this position gives the same record."""
        parts = (self.opened, self.merged, *self.offers, *(each.closed for each in self.attempts))
        return min(each.position for each in parts if each is not None)

    def with_outcome(self, fate: DeltaOutcome) -> list[OfferRecord]:
        return [each for each in self.offers if each.fate == fate]

    def weights(self) -> dict[int, float]:
        """Each contribution's share of the weights (`token_weight`), by position.

        Empty before the merge, and if the fold began after one of the contributions. Raises Corrupt
        for a contribution that no syncer admits.
        """
        known = self.with_outcome("merged")
        if not known or self.merged is None or len(known) < len(self.merged.event.contributions):
            return {}
        for each in known:
            if min(each.event.tokens, each.event.inner_steps) < 1:
                raise Corrupt(
                    f"position {each.position}: a delta without tokens or steps was merged"
                )
        behind, cycle_steps = self.merged.event.versions_behind, self.merged.event.cycle_steps
        offers = [each.event for each in known if isinstance(each.event, DeltaOffered)]
        exact = [
            token_weight(each.tokens, each.inner_steps, behind(each), cycle_steps)
            for each in offers
        ]
        return dict(zip((each.position for each in known), normalize_weights(exact), strict=True))


@dataclass(slots=True)
class FragmentOffers:
    """Offers that no merged round lists yet. `waiting` are those in no window, by learner."""

    by_position: dict[int, OfferRecord] = field(default_factory=dict)
    waiting: dict[str, OfferRecord] = field(default_factory=dict)

    def known(self, positions: Iterable[int]) -> list[OfferRecord]:
        return [self.by_position[each] for each in positions if each in self.by_position]

    def leave_out(self, left_out: Iterable[LeftOut]) -> None:
        for each in left_out:
            _settle(self.by_position.get(each.position), "left_out", each.reason)


class RoundFold:
    """Holds only the unmerged rounds and their offers."""

    def __init__(self) -> None:
        self._rounds: dict[int, RoundRecord] = {}
        self._offers: defaultdict[int, FragmentOffers] = defaultdict(FragmentOffers)
        self._quarantined: set[str] = set()
        self._handlers: dict[type, Callable[[Stamped[Any]], RoundRecord | None]] = {
            RoundOpened: self._on_opened,
            DeltaOffered: self._on_offered,
            DeltaRefused: self._on_refused,
            WindowClosed: self._on_window_closed,
            FragmentMerged: self._on_merged,
            MergeAbandoned: self._on_abandoned,
            LearnerJoined: self._on_joined,
            LearnerLost: self._on_lost,
            RunClosed: self._on_run_closed,
        }

    def apply(self, envelope: Envelope) -> RoundRecord | None:
        """Applies the next event. For a merge, returns the final record of its round."""
        handler = self._handlers.get(type(envelope.event))
        if handler is None:
            return None
        return handler(Stamped(envelope.position, envelope.time_seconds, envelope.event))

    def unmerged_rounds(self) -> list[RoundRecord]:
        """The rounds in progress, with their offers so far. Valid until the next `apply`."""
        return [
            replace(each, offers=list(self._offers[each.fragment].by_position.values()))
            for each in self._rounds.values()
        ]

    def remaining_offers(self) -> list[OfferRecord]:
        """The offers that no merged round has listed, in tape order."""
        offers = (offer for each in self._offers.values() for offer in each.by_position.values())
        return sorted(offers, key=lambda offer: offer.position)

    def _round_of(self, event: RoundOpened | WindowClosed | FragmentMerged) -> RoundRecord:
        if event.round not in self._rounds:
            self._rounds[event.round] = RoundRecord(event.round, event.fragment, event.version)
        return self._rounds[event.round]

    def _on_opened(self, opened: Stamped[RoundOpened]) -> None:
        self._round_of(opened.event).opened = opened

    def _on_offered(self, offered: Stamped[DeltaOffered]) -> None:
        event, offers = offered.event, self._offers[offered.event.fragment]
        _settle(offers.waiting.get(event.learner), "superseded", SUPERSEDED)
        offer = OfferRecord(offered.position, offered.time_seconds, event)
        offers.by_position[offer.position] = offers.waiting[event.learner] = offer

    def _on_refused(self, refused: Stamped[DeltaRefused]) -> None:
        event = refused.event
        offer = OfferRecord(refused.position, refused.time_seconds, event, "refused", event.reason)
        self._offers[event.fragment].by_position[offer.position] = offer

    def _on_window_closed(self, closed: Stamped[WindowClosed]) -> None:
        self._round_of(closed.event).attempts.append(MergeAttempt(closed))
        offers = self._offers[closed.event.fragment]
        for offer in offers.known(closed.event.offers):
            offers.waiting.pop(offer.event.learner, None)

    def _on_merged(self, merged: Stamped[FragmentMerged]) -> RoundRecord:
        event, offers = merged.event, self._offers[merged.event.fragment]
        for offer in offers.known(event.contributions):
            offer.fate = "merged"
        for offer in offers.known(event.doubted):
            offer.doubted = True
        offers.leave_out(event.left_out)
        record = self._round_of(event)
        record.merged = merged
        record.offers = [each for each in offers.by_position.values() if each.fate != "waiting"]
        for offer in record.offers:
            del offers.by_position[offer.position]
        return self._rounds.pop(event.round)

    def _on_abandoned(self, abandoned: Stamped[MergeAbandoned]) -> None:
        """The offers that passed wait again, unless they were replaced or quarantined meanwhile."""
        record = self._rounds.get(abandoned.event.round)
        if record is None or not record.attempts:  # the window closed before the fold began
            return
        attempt, offers = record.attempts[-1], self._offers[record.fragment]
        attempt.abandoned = abandoned
        offers.leave_out(abandoned.event.left_out)
        for offer in offers.known(attempt.closed.event.offers):
            if offer.event.learner in offers.waiting:
                _settle(offer, "superseded", SUPERSEDED)
            elif offer.event.learner in self._quarantined:
                _settle(offer, "left_out", QUARANTINED)
            elif offer.fate == "waiting":
                offers.waiting[offer.event.learner] = offer

    def _on_joined(self, joined: Stamped[LearnerJoined]) -> None:
        self._quarantined.discard(joined.event.learner)

    def _on_lost(self, lost: Stamped[LearnerLost]) -> None:
        if lost.event.reason == "quarantined":
            self._quarantined.add(lost.event.learner)
            for offers in self._offers.values():
                _settle(offers.waiting.pop(lost.event.learner, None), "left_out", QUARANTINED)

    def _on_run_closed(self, _: Stamped[RunClosed]) -> None:
        for offer in self.remaining_offers():
            _settle(offer, "left_out", TOO_LATE)


def _settle(offer: OfferRecord | None, fate: DeltaOutcome, reason: str) -> None:
    if offer is not None and offer.fate == "waiting":
        offer.fate, offer.reason = fate, reason


@dataclass(slots=True)
class IncarnationRecord:
    """A learner from one join on. It is `replaced` if its id joined again while it was live."""

    joined: Stamped[LearnerJoined]
    status: Literal["live", "left", "lost", "quarantined", "replaced"] = "live"
    reason: str = ""
    ended_seconds: float | None = None
    times_lost: int = 0
    inner_steps: int = 0
    tokens: int = 0

    def apply(self, event: IncarnationEvent, time_seconds: float) -> None:
        if isinstance(event, DeltaOffered | LearnerLeft):
            start = self.joined.event
            self.inner_steps = max(self.inner_steps, event.learner_step - start.learner_step)
            self.tokens = max(self.tokens, event.tokens_trained - start.tokens_trained)
        match event:
            case LearnerLeft():
                self.status, self.reason, self.ended_seconds = "left", event.reason, time_seconds
            case LearnerLost(reason="quarantined"):
                self.status, self.reason = "quarantined", event.why
                self.ended_seconds = time_seconds
            case LearnerLost():
                self.status, self.reason, self.ended_seconds = "lost", event.reason, time_seconds
                self.times_lost += 1
            case _ if self.status == "lost":  # any message revives a lost learner
                self.status, self.reason, self.ended_seconds = "live", "", None


class IncarnationFold:
    """`records` are in the order of their joins."""

    def __init__(self) -> None:
        self.records: list[IncarnationRecord] = []
        self._newest: dict[str, IncarnationRecord] = {}

    def apply(self, envelope: Envelope) -> None:
        event, now = envelope.event, envelope.time_seconds
        if isinstance(event, IncarnationEvent):
            record = self._newest.get(event.learner)
            if record is not None and record.joined.position == event.incarnation:
                record.apply(event, now)
        elif isinstance(event, LearnerJoined):
            before = self._newest.get(event.learner)
            if before is not None and before.status == "live":
                before.status, before.ended_seconds = "replaced", now
            self.records.append(IncarnationRecord(Stamped(envelope.position, now, event)))
            self._newest[event.learner] = self.records[-1]
