"""Excuses the one wrong verdict that needs no fault, and nothing else.

Once the outer momentum overshoots, a sound delta of an older version opposes the others. The
direction gate cannot tell it from a reversed one, and its strike can quarantine the learner.
"""

from __future__ import annotations

import re
from collections import Counter

from replay.invariants.invariant import Invariant
from replay.invariants.ledger import Ledger
from streams.envelope import Envelope
from streams.events import DeltaOffered, FragmentMerged, LearnerLost, MergeAbandoned, QuorumChanged

FREE_VERDICTS = 8  # a short run may end with its first overshoot
VERDICTS_SHARE_MAX = 0.1  # of the judged deltas


class StaleVerdictsAreRare(Invariant):
    """Before the first fault, at most 8 and a tenth of all deltas are left out as stale."""

    name = "stale verdicts are rare"

    def __init__(self, ledger: Ledger, branches: Counter[str]) -> None:
        super().__init__()
        self.quarantined: set[str] = set()  # the learners whose strikes include such a verdict
        self._ledger = ledger
        self._branches = branches
        self._judged = 0
        self._verdicts: Counter[int] = Counter()  # by incarnation
        self._adopted_at: dict[tuple[int, int, int], int] = {}  # by incarnation, fragment, version
        self._was_quorum_lowered = False

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        match event := envelope.event:
            case DeltaOffered():
                for each in event.adopted:
                    adopted = event.incarnation, each.fragment, each.version
                    self._adopted_at[adopted] = each.learner_step
            case FragmentMerged() | MergeAbandoned():
                self._count(event, envelope.position)
            case LearnerLost(reason="quarantined") if self._verdicts[event.incarnation]:
                self.quarantined.add(event.learner)
            case QuorumChanged():
                self._was_quorum_lowered = bool(self.quarantined)
            case _:
                pass

    def explains(self, warning: str) -> bool:
        """Whether a syncer's warning only reports such a quarantine."""
        if warning.startswith("a learner is quarantined"):
            names = re.findall(r"(\w+) \(", warning)
            return bool(names) and self.quarantined.issuperset(names)
        return self._was_quorum_lowered and warning.endswith("after a quarantine")

    def is_stale(self, offer: DeltaOffered) -> bool:
        """Also if its base is the newest, but most of its steps were carried over to that base."""
        if offer.base_version < self._ledger.versions[offer.fragment]:
            return True
        step = self._adopted_at.get((offer.incarnation, offer.fragment, offer.base_version))
        return step is not None and 2 * (offer.learner_step - step) < offer.inner_steps

    def _count(self, event: FragmentMerged | MergeAbandoned, position: int) -> None:
        self._judged += len(event.left_out)
        self._judged += len(event.contributions) if isinstance(event, FragmentMerged) else 0
        for each in event.left_out:
            offer = self._ledger.offers[each.position]
            if each.reason.startswith("direction") and self.is_stale(offer):
                self._branches["a stale delta points elsewhere"] += 1
                self._verdicts[offer.incarnation] += 1
        count = self._verdicts.total()
        fault = f"{count} of {self._judged} deltas were stale and left out for their direction"
        self.require(count <= FREE_VERDICTS + VERDICTS_SHARE_MAX * self._judged, fault, position)
