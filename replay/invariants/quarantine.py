"""The invariant of strikes and quarantine. Pure."""

from __future__ import annotations

from replay.invariants.invariant import Invariant
from replay.invariants.ledger import STRIKE_POINTS, Ledger
from streams.envelope import Envelope
from streams.events import DeltaOffered, LearnerLost, QuorumChanged, WindowClosed


class QuarantinedForStrikes(Invariant):
    """Only an incarnation with enough strikes is quarantined, for good; only that lowers K."""

    name = "quarantined for strikes"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event, position = envelope.event, envelope.position
        match event:
            case LearnerLost(reason="quarantined"):
                learner, strikes = ledger.learners[event.learner], ledger.opening.run.gates.strikes
                points = learner.penalty_points
                fault = f"{event.learner} is quarantined with {points} penalty points"
                self.require(0 < strikes * STRIKE_POINTS <= points, fault, position)
                fault = (
                    f"incarnation {event.incarnation} of {event.learner} is quarantined; "
                    f"{learner.incarnation} is the newest"
                )
                self.require(event.incarnation == learner.incarnation, fault, position)
            case DeltaOffered() | LearnerLost():
                is_over = ledger.learners[event.learner].is_quarantined
                fault = f"{event.kind} of {event.learner}, which is quarantined"
                self.require(not is_over, fault, position)
            case QuorumChanged():
                fault = f"the quorum changes from {ledger.quorum} to {event.quorum} without cause"
                self.require(_may_change_quorum(ledger, event.quorum), fault, position)
            case WindowClosed():
                names = [ledger.offers[each].learner for each in event.offers]
                inside = [name for name in names if ledger.learners[name].is_quarantined]
                fault = f"the window has offers of {inside}, which are quarantined"
                self.require(not inside, fault, position)
            case _:
                return


def _may_change_quorum(ledger: Ledger, quorum: int) -> bool:
    configured, learners = ledger.opening.run.quorum, ledger.learners.values()
    if ledger.rules == 1 or not 1 <= quorum <= configured or quorum == ledger.quorum:
        return False
    if quorum > ledger.quorum:
        return quorum <= sum(each.is_live and each.has_contributed for each in learners)
    quarantined = sum(each.is_quarantined for each in learners)
    return quorum >= max(len(ledger.live_learners()), configured - quarantined)
