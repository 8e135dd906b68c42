"""Folds events to one record per round. Pure.

It needs no opening and no state, so it works without the store and from any position of a tape.
Fates follow `decodiloco.syncer.offers`; a test compares the two after every event.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any

from replay.rounds.records import MergeAttempt, OfferFate, OfferRecord, RoundRecord, Stamped
from streams.envelope import Envelope
from streams.event_parts import LeftOut
from streams.events import (
    DeltaOffered,
    DeltaRefused,
    FragmentMerged,
    LearnerJoined,
    LearnerLost,
    MergeAbandoned,
    RoundOpened,
    RunClosed,
    WindowClosed,
)

SUPERSEDED = "the learner made a newer offer"
QUARANTINED = "the learner was quarantined"
TOO_LATE = "the run closed before another merge"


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


def _settle(offer: OfferRecord | None, fate: OfferFate, reason: str) -> None:
    if offer is not None and offer.fate == "waiting":
        offer.fate, offer.reason = fate, reason
