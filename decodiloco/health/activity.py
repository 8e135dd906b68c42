"""The reducer that the diagnosis reads: who is in the run, and what happened lately.

Unlike the syncer's state it needs no opening and may start at any position, so the end of a tape
is enough when the store is gone. Its memory does not grow with the tape. Times are the tape's.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from decodiloco.config.times import PROBLEM_RECENT_SECONDS
from decodiloco.health.growth import GrowthMeter
from decodiloco.health.script_differences import ScriptDifferences
from streams import events
from streams.envelope import Envelope
from streams.sanitize import sanitize

REFUSALS_KEPT_MAX = 1000
REPLACEMENTS_KEPT_MAX = 100
OFFERS_KEPT_MAX = 16_384


@dataclass(slots=True)
class Presence:
    """A learner id: live, left, lost or quarantined, and when the tape last had a sign of it.

    `replaced_seconds` are the times at which a join ended an incarnation that was still live,
    unless that `may_have_died` of a known cause. `stale_fragments` are those whose last delta was
    refused as too old.
    """

    status: str
    seen_seconds: float | None = None
    why: str = ""
    replaced_seconds: tuple[float, ...] = ()
    may_have_died: bool = False
    stale_fragments: frozenset[int] = frozenset()


@dataclass(slots=True)
class RoundProgress:
    """A round between its opening and its merge."""

    opened_seconds: float
    is_merging: bool = False
    answered: set[str] = field(default_factory=set)


@dataclass(frozen=True, slots=True)
class RecentRefusal:
    """Deltas or messages of one sender that admission refused or a merge left out."""

    seconds: float
    sender: str
    reason: str
    count: int = 1


@dataclass(slots=True)
class RunActivity:
    """What the events so far say of a run. `round_seconds` is the last merged round's length."""

    position: int = 0
    time_seconds: float = 0.0
    phase: str = "open"
    leader: str = ""
    fence: int = 0
    step: int | None = None
    term_merges: int = 0  # since the leader took over
    pace_seconds: float = 0.0
    round_seconds: float = 0.0
    learners: dict[str, Presence] = field(default_factory=dict)
    rounds: dict[int, RoundProgress] = field(default_factory=dict)
    refusals: deque[RecentRefusal] = field(default_factory=lambda: deque(maxlen=REFUSALS_KEPT_MAX))
    growth: GrowthMeter = field(default_factory=GrowthMeter)
    clipped: dict[int, str] = field(default_factory=dict)  # by fragment, from its newest merge
    differences: ScriptDifferences = field(default_factory=ScriptDifferences)
    _offered_by: dict[int, str] = field(default_factory=dict)

    def apply(self, envelope: Envelope) -> None:
        """Apply the next event."""
        self.position = envelope.position
        self.time_seconds = envelope.time_seconds
        if envelope.fence != self.fence:
            self.leader = envelope.writer
            self.fence = envelope.fence
            self.term_merges = 0
        self.growth.apply(envelope)
        self.differences.apply(envelope.event, self.step if self.phase == "closed" else None)
        match event := envelope.event:
            case events.DeltaOffered():
                self._on_offer(event)
            case events.RoundOpened():
                self.rounds[event.round] = RoundProgress(self.time_seconds)
                self.pace_seconds = event.pace_seconds
            case events.WindowClosed():
                self._round(event.round).is_merging = True
            case events.FragmentMerged() | events.MergeAbandoned():
                self._on_merge(event)
            case events.LearnerJoined():
                self._on_join(event.learner)
            case events.LearnerLeft():
                self._see(event.learner, "left")
            case events.LearnerLost():
                learner = self._see(event.learner, event.reason.replace("silent", "lost"))
                learner.seen_seconds = self.time_seconds - event.silent_seconds
                learner.why = sanitize(event.why)
            case events.CheckpointStored() | events.CheckpointWritten():
                self._see(event.learner, "live")
            case events.DeltaRefused():
                self._on_refused_offer(event)
            case events.MessageRefused():
                self._refuse(_sender_of(event.source), event.reason, event.count)
            case events.HardshipInjected(hardship="kill") if event.target in self.learners:
                self.learners[event.target].may_have_died = True
            case events.SyncerTookOver():  # as when the host of all of them was restarted
                for learner in self.learners.values():
                    learner.may_have_died = True
            case events.RunOpened():
                self.step = self.step or 0  # a fork's is known only from its opening
            case events.RunClosing():
                self.phase = "closing"
            case events.RunClosed():
                self.phase = "closed"
                self.step = event.step
            case _:
                pass

    def compact(self, pending_offers: Iterable[int]) -> None:
        """Drop all other offers, and the refusals that are too old to be a problem."""
        known = self._offered_by
        self._offered_by = {offer: known[offer] for offer in pending_offers if offer in known}
        since_seconds = self.time_seconds - PROBLEM_RECENT_SECONDS
        recent = (refusal for refusal in self.refusals if refusal.seconds >= since_seconds)
        self.refusals = deque(recent, REFUSALS_KEPT_MAX)

    def _on_refused_offer(self, event: events.DeltaRefused) -> None:
        """Notes a refusal that is not harmless. A lost learner's own delta shows that it lives."""
        known = self.learners.get(event.learner)
        is_own = not event.reason.startswith(("old incarnation", "unknown incarnation"))
        was_lost = known is not None and known.status == "lost"
        if was_lost and is_own:
            self._see(event.learner, "live")
        if known is not None and event.reason.startswith(events.STALE_REFUSAL):
            # After a pause, such as an evaluation, each fragment may be too old once.
            is_repeated = event.fragment in known.stale_fragments
            known.stale_fragments |= {event.fragment}
            if not is_repeated:
                return
        if not event.reason.startswith(events.HARMLESS_REFUSALS):
            self._refuse(event.learner, event.reason)

    def _see(self, name: str, status: str) -> Presence:
        learner = self.learners.setdefault(name, Presence(status))
        learner.status = status
        learner.seen_seconds = self.time_seconds
        return learner

    def _round(self, number: int) -> RoundProgress:
        return self.rounds.setdefault(number, RoundProgress(self.time_seconds))

    def _refuse(self, sender: str, reason: str, count: int = 1) -> None:
        refusal = RecentRefusal(self.time_seconds, sanitize(sender), sanitize(reason), count)
        self.refusals.append(refusal)

    def _on_join(self, name: str) -> None:
        """Marks the learner as live, and notes the time if the join replaces a live incarnation."""
        known = self.learners.get(name)
        was_live = known is not None and known.status == "live" and not known.may_have_died
        learner = self._see(name, "live")
        learner.may_have_died = False
        if was_live:
            times = (*learner.replaced_seconds, self.time_seconds)
            learner.replaced_seconds = times[-REPLACEMENTS_KEPT_MAX:]

    def _on_offer(self, offer: events.DeltaOffered) -> None:
        """Notes who has sent a delta, and that this learner has answered its round."""
        self._see(offer.learner, "live").stale_fragments -= {offer.fragment}
        if offer.round in self.rounds:
            self.rounds[offer.round].answered.add(offer.learner)
        self._offered_by[self.position] = offer.learner
        if len(self._offered_by) > OFFERS_KEPT_MAX:  # superseded offers are in no merge
            self._offered_by = dict(list(self._offered_by.items())[OFFERS_KEPT_MAX // 2 :])

    def _on_merge(self, merge: events.FragmentMerged | events.MergeAbandoned) -> None:
        """Counts excluded deltas as refusals. A successful merge also ends its round."""
        round_ = self._round(merge.round)
        round_.is_merging = False
        for excluded in merge.left_out:
            sender = self._offered_by.pop(excluded.position, f"position {excluded.position}")
            round_.answered.discard(sender)
            self._refuse(sender, excluded.reason)
        if isinstance(merge, events.FragmentMerged):
            self.step = merge.step
            self.term_merges += 1
            self.clipped.pop(merge.fragment, None)
            if merge.clipped:
                self.clipped[merge.fragment] = sanitize(merge.clipped)
            self.round_seconds = self.time_seconds - self.rounds.pop(merge.round).opened_seconds
            for position in merge.contributions:
                self._offered_by.pop(position, None)


def _sender_of(source: str) -> str:
    """The id in an inbox subject, which is its fourth word. Any other source stays as it is."""
    words = source.split(".")
    sender = words[3] if len(words) > 3 else ""
    return sender or source
