"""The dashboard's lanes: when each learner and syncer was there, and what happened to it."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import pairwise

from decodiloco.monitor.status.describe import describe, describe_for_script
from decodiloco.protocol.state import RunState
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
    events.SettingsChanged: "notice",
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
    """A lane for each learner and one for the syncers: who was there, and what happened.

    Every list is bounded: when it is full, neighbours are combined.

    Marks of one lane and kind are combined within stretches of `mark_events` positions.
    """

    spans: dict[str, list[LaneSpan]] = field(default_factory=lambda: {SYNCERS: []})
    marks: dict[str, LaneMark] = field(default_factory=dict)
    mark_events: int = 1

    def apply(self, event: events.Event, before: RunState, state: RunState) -> None:
        """Draws an event into the timeline's rows (lanes): one per learner, one for the syncers.

        A span shows when a process was live or leading, and a mark shows a notable event. `before`
        and `state` are the run before and after the event.
        """
        if learner := str(getattr(event, "learner", "")):
            self._follow_learner(learner, state)
        if kind := _MARK_KINDS.get(type(event)):
            describe_event = describe_for_script if state.config.is_scripted else describe
            description = describe_event(event)
            lane = learner or str(getattr(event, "target", ""))
            is_alarm = description.level == "alarm"
            text = str(description)
            if isinstance(event, events.SyncerTookOver):
                self._end(SYNCERS, before.position)
                self._begin(SYNCERS, event.syncer, state.position)
                is_alarm = bool(before.leader)  # it replaces another
            elif isinstance(event, events.LearnerJoined) and lane in before.learners:
                is_alarm = before.learners[lane].status == "live"
                if is_alarm:
                    text += "; replaces an incarnation that never left"
            self._mark(lane, kind, is_alarm, text, state.position)
        if type(event) is events.FragmentMerged or type(event) is events.MergeAbandoned:
            for excluded in event.left_out:
                if offer := before.offers.get(excluded.position):
                    text = f"{offer.learner}: excluded from round {event.round}: {excluded.reason}"
                    self._mark(
                        offer.learner, "refused", is_alarm=True, text=text, position=state.position
                    )

    def _follow_learner(self, name: str, state: RunState) -> None:
        """Begins or ends the bar that shows a learner as live in the timeline, by its status."""
        learner = state.learners.get(name)
        spans = self.spans.get(name)
        has_no_room = spans is None and len(self.spans) > LEARNER_LANES_MAX
        if learner is None or has_no_room:
            return
        if learner.status != "live":
            self._end(name, state.position)
            return
        has_open_span = spans and not spans[-1].last
        has_just_joined = learner.incarnation == state.position
        if has_just_joined or not has_open_span:
            self._begin(name, f"incarnation {learner.incarnation}", state.position)

    def _end(self, lane: str, position: int) -> None:
        spans = self.spans.get(lane)
        if spans and not spans[-1].last:
            spans[-1].last = position

    def _begin(self, lane: str, label: str, position: int) -> None:
        """Begins a bar in a row of the timeline. In a full row, the shortest pair becomes one."""
        self._end(lane, position)
        spans = self.spans.setdefault(lane, [])
        if len(spans) == SPANS_MAX:
            lengths = [right.last - left.first for left, right in pairwise(spans)]
            index = lengths.index(min(lengths))
            combined = LaneSpan("several", spans[index].first, spans[index + 1].last)
            spans[index : index + 2] = [combined]
        spans.append(LaneSpan(label, position))

    def _mark(self, lane: str, kind: str, is_alarm: bool, text: str, position: int) -> None:
        """Adds a marker for a notable event to a row of the timeline.

        Similar markers within `mark_events` positions are combined. If there are too many, that
        distance doubles. A learner without a row has its markers in the syncers' row.
        """
        lane = lane if lane in self.spans else SYNCERS
        self._keep(LaneMark(lane, kind, is_alarm, sanitize(text), position, position))
        while len(self.marks) > MARKS_MAX:
            self.mark_events *= 2
            marks = self.marks
            self.marks = {}
            for mark in marks.values():
                self._keep(mark)

    def _keep(self, mark: LaneMark) -> None:
        key = f"{mark.lane} {mark.kind} {mark.is_alarm} {mark.position // self.mark_events}"
        first = self.marks.setdefault(key, mark)
        if first is not mark:
            first.last = mark.last
            first.more += mark.more + 1
