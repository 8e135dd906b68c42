"""A lane for each learner and one for the syncers: who was there, and what happened. Pure.

Every list is bounded: when it is full, neighbours are combined.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from decodiloco.status.describe import describe
from decodiloco.syncer.state import RunState
from streams import events
from streams.sanitize import sanitize

LEARNER_LANES_MAX = 64
SPANS_MAX = 64  # in a lane
MARKS_MAX = 1000
SYNCERS = ""  # no learner has this id; learners without a lane have their marks here

_MARK_KINDS: dict[type, str] = {
    events.LearnerJoined: "joined",
    events.LearnerLeft: "left",
    events.LearnerLost: "lost",
    events.DeltaRefused: "refused",
    events.MessageRefused: "refused",
    events.MergeAbandoned: "refused",
    events.HardshipInjected: "fault",
    events.SyncerTookOver: "joined",
    events.EventsGivenUp: "lost",
    events.QuorumChanged: "notice",
    events.RunOpened: "notice",
    events.RunClosing: "notice",
    events.RunClosed: "notice",
}


@dataclass(slots=True)
class LaneSpan:
    """The positions in which an incarnation was live or a syncer led; `last` is 0 until it ends."""

    label: str
    first: int
    last: int = 0


@dataclass(slots=True)
class LaneMark:
    """The event at `position`, and `more` of the same kind in this lane up to `last`."""

    lane: str
    kind: str
    is_alarm: bool
    text: str
    position: int
    last: int
    more: int = 0


@dataclass(slots=True)
class Lanes:
    """Marks of one lane and kind are combined within stretches of `mark_events` positions."""

    spans: dict[str, list[LaneSpan]] = field(default_factory=lambda: {SYNCERS: []})
    marks: dict[str, LaneMark] = field(default_factory=dict)
    mark_events: int = 1

    def apply(self, event: events.Event, before: RunState, state: RunState) -> None:
        """Takes an event with the states before and after it."""
        if learner := str(getattr(event, "learner", "")):
            self._follow_learner(learner, state)
        if kind := _MARK_KINDS.get(type(event)):
            description = describe(event)
            lane, is_alarm = (
                learner or str(getattr(event, "target", "")),
                description.level == "alarm",
            )
            text = str(description)
            if isinstance(event, events.SyncerTookOver):
                self._end(SYNCERS, before.position)
                self._begin(SYNCERS, event.syncer, state.position)
                is_alarm = bool(before.leader)
            elif isinstance(event, events.LearnerJoined) and lane in before.learners:
                is_alarm = before.learners[lane].status == "live"
                text += "; replaces an incarnation that never left" if is_alarm else ""
            self._mark(lane, kind, is_alarm, text, state.position)
        if type(event) is events.FragmentMerged or type(event) is events.MergeAbandoned:
            for each in event.left_out:
                if offer := before.offers.get(each.position):
                    text = f"learner {offer.learner}: left out of r{event.round}: {each.reason}"
                    self._mark(offer.learner, "refused", True, text, state.position)

    def _follow_learner(self, id_: str, state: RunState) -> None:
        learner, spans = state.learners.get(id_), self.spans.get(id_)
        if learner is None or (spans is None and len(self.spans) > LEARNER_LANES_MAX):
            return
        if learner.status != "live":
            self._end(id_, state.position)
        elif not spans or spans[-1].last or learner.incarnation == state.position:
            self._begin(id_, f"incarnation {learner.incarnation}", state.position)

    def _end(self, lane: str, position: int) -> None:
        if (spans := self.spans.get(lane)) and not spans[-1].last:
            spans[-1].last = position

    def _begin(self, lane: str, label: str, position: int) -> None:
        self._end(lane, position)
        spans = self.spans.setdefault(lane, [])
        if len(spans) == SPANS_MAX:
            at = min(range(SPANS_MAX - 1), key=lambda at: spans[at + 1].last - spans[at].first)
            spans[at : at + 2] = [LaneSpan("several", spans[at].first, spans[at + 1].last)]
        spans.append(LaneSpan(label, position))

    def _mark(self, lane: str, kind: str, is_alarm: bool, text: str, position: int) -> None:
        lane = lane if lane in self.spans else SYNCERS
        self._keep(LaneMark(lane, kind, is_alarm, sanitize(text), position, position))
        while len(self.marks) > MARKS_MAX:
            self.mark_events *= 2
            marks, self.marks = self.marks, {}
            for mark in marks.values():
                self._keep(mark)

    def _keep(self, mark: LaneMark) -> None:
        key = f"{mark.lane} {mark.kind} {mark.is_alarm} {mark.position // self.mark_events}"
        first = self.marks.setdefault(key, mark)
        if first is not mark:
            first.last, first.more = mark.last, first.more + mark.more + 1
