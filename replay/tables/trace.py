"""Turns a tape into trace entries: rounds by fragment, incarnations by learner, leaders.

They are in the Trace Event Format, the JSON that Perfetto and `torch.profiler` use.
The format knows only processes and threads: a group of tracks is a process, a track is a thread.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Literal

from decodiloco.monitor.rounds import IncarnationFold, OfferRecord, RoundFold, RoundRecord, Stamped
from decodiloco.monitor.status.describe import describe
from streams.envelope import Envelope
from streams.events import (
    DeltaOffered,
    DeltaRefused,
    EvaluationReported,
    FragmentMerged,
    RoundOpened,
    SyncerTookOver,
    WindowClosed,
)
from streams.sanitize import sanitize

TraceEntry = dict[str, object]
Group = Literal["syncer", "learners"]
PIDS: dict[Group, int] = {"syncer": 1, "learners": 2}
MICROS = 1_000_000
MARK_MICROS = 1


@dataclass(frozen=True, slots=True)
class TraceTrack:
    """A row of the timeline. Its spans must nest or be disjoint. Times are in seconds."""

    pid: int
    tid: int

    def span(self, name: str, begin: float, end: float, args: Mapping[str, object]) -> TraceEntry:
        duration = round(end * MICROS) - round(begin * MICROS)
        return {**self._entry("X", name, begin), "dur": duration, "args": dict(args)}

    def mark(self, name: str, time: float, args: Mapping[str, object]) -> TraceEntry:
        """An instant, which is visible at any zoom."""
        return {**self._entry("i", name, time), "s": "t", "args": dict(args)}

    def anchor(self, name: str, time: float, args: Mapping[str, object]) -> TraceEntry:
        """The shortest span. Unlike an instant, it can be the start of an arrow."""
        return self.span(name, time, time + MARK_MICROS / MICROS, args)

    def arrow(self, number: int, time: float, to: TraceTrack, arrival: float) -> list[TraceEntry]:
        """Connects the span that begins at `time` with the one of `to` that begins at `arrival`."""
        flow = {"cat": "delta", "id": number}
        return [
            {**self._entry("s", "delta", time), **flow},
            {**to._entry("f", "delta", arrival + MARK_MICROS / MICROS), **flow, "bp": "e"},
        ]

    def counter(self, name: str, time: float, series: str, value: float) -> TraceEntry:
        """A point of the chart `name series` in this track's group."""
        return {**self._entry("C", name, time), "args": {series: value}}

    def _entry(self, phase: str, name: str, time: float) -> TraceEntry:
        place = {"pid": self.pid, "tid": self.tid, "ts": round(time * MICROS)}
        return {"ph": phase, "name": sanitize(name), **place}


class TraceTracks:
    """Numbers the tracks in the order of their first use."""

    def __init__(self) -> None:
        self._tracks: dict[tuple[Group, str], TraceTrack] = {}

    def get(self, group: Group, name: str) -> TraceTrack:
        if (group, name) not in self._tracks:
            self._tracks[group, name] = TraceTrack(PIDS[group], len(PIDS) + len(self._tracks) + 1)
        return self._tracks[group, name]

    def names(self) -> Iterator[TraceEntry]:
        """The entries that name all groups and tracks."""
        for group, pid in PIDS.items():
            yield {"ph": "M", "name": "process_name", "pid": pid, "args": {"name": group}}
        for (_, name), track in self._tracks.items():
            place = {"pid": track.pid, "tid": track.tid}
            yield {"ph": "M", "name": "thread_name", **place, "args": {"name": name}}


GAP_MICROS = 2 * MARK_MICROS


def trace_entries(envelopes: Iterable[Envelope], first: int = 1) -> Iterator[TraceEntry]:
    """The entries of everything that had not ended before position `first`."""
    timeline = TraceTimeline(first)
    for envelope in _with_trace_times(envelopes):
        yield from timeline.apply(envelope)
    yield from timeline.finish()


def _with_trace_times(envelopes: Iterable[Envelope]) -> Iterator[Envelope]:
    """Rewrites the records' times to count from the first event and to increase strictly.

    Then spans nest in tape order. The events of a batch share one time, and a new leader's clock
    may be behind the old one's.
    """
    previous_seconds = math.inf
    elapsed = 0.0
    micros = -GAP_MICROS
    for envelope in envelopes:
        elapsed += max(0.0, envelope.time_seconds - previous_seconds)
        previous_seconds = envelope.time_seconds
        micros = max(micros + GAP_MICROS, round(elapsed * MICROS))
        yield replace(envelope, time_seconds=micros / MICROS)


class TraceTimeline:
    """Builds a trace: a round when it is merged, incarnations and leader terms at the end."""

    def __init__(self, first: int) -> None:
        """Prepares a Perfetto trace of the tape from position `first` on."""
        self._first = first
        self._begin = 0.0  # the time of that position
        self._now = 0.0
        self._rounds = RoundFold()
        self._incarnations = IncarnationFold()
        self._takeovers: list[Stamped[SyncerTookOver]] = []
        self._tracks = TraceTracks()
        self._run = self._tracks.get("syncer", "run")

    def apply(self, envelope: Envelope) -> Iterator[TraceEntry]:
        """Takes in the next event, and yields the entries that it completes."""
        self._now = envelope.time_seconds
        self._incarnations.apply(envelope)
        record = self._rounds.apply(envelope)
        if isinstance(envelope.event, SyncerTookOver):
            self._takeovers.append(Stamped(envelope.position, self._now, envelope.event))
        if envelope.position == self._first:
            self._begin = self._now
        if envelope.position >= self._first:
            yield from self._event(envelope)
            if record is not None:
                yield from self._round(record)
                yield from self._settled_offers(record)

    def finish(self) -> Iterator[TraceEntry]:
        """Yields the trace entries that wait for the tape's end.

        These are unmerged rounds and deltas, the span of each leader and of each learner's process,
        and the names of the tracks.
        """
        self._now += GAP_MICROS / MICROS
        for record in self._rounds.unmerged_rounds():
            yield from self._round(record)
        for offer in self._rounds.remaining_offers():
            yield self._offer(offer, None)
        end = self._now
        for term in reversed(self._takeovers):
            name = f"leader {term.event.syncer}"
            fence = term.event.fence
            yield from self._clipped(self._run, name, term.time_seconds, end, {"fence": fence})
            end = term.time_seconds
        for incarnation in self._incarnations.records:
            joined = incarnation.joined
            yield from self._clipped(
                self._learner(joined.event.learner),
                f"incarnation {joined.position}",
                joined.time_seconds,
                self._now if incarnation.ended_seconds is None else incarnation.ended_seconds,
                {
                    "status": incarnation.status,
                    "reason": incarnation.reason,
                    "tokens": incarnation.tokens,
                },
            )
        yield from self._tracks.names()

    def _event(self, envelope: Envelope) -> Iterator[TraceEntry]:
        """Draws one event as a point of a chart, or as a mark on a learner's or the run's track."""
        event = envelope.event
        now = self._now
        match event:
            case DeltaOffered(learner=learner, loss=loss):
                if math.isfinite(loss):
                    yield self._learner(learner).counter("loss", now, learner, loss)
            case RoundOpened():
                yield self._run.counter("tokens", now, "trained", event.tokens)
            case FragmentMerged():
                yield self._run.counter("merge", now, "contributions", len(event.contributions))
            case EvaluationReported(is_score=True):
                yield self._run.counter("held-out", now, "score", -event.loss)
            case EvaluationReported():
                yield self._run.counter("held-out", now, "loss", event.loss)
            case WindowClosed() | DeltaRefused():
                pass  # drawn with their round
            case _:
                text, _, about = describe(event)
                track = self._learner(about) if about else self._run
                yield track.mark(text, now, {"position": envelope.position, "kind": event.kind})

    def _round(self, record: RoundRecord) -> Iterator[TraceEntry]:
        """Draws a round that ends now as a span, with its phases inside.

        Each attempt waits for a quorum, then a grace period for more deltas, and then merges.
        Another attempt follows if that merge is abandoned.
        """
        if record.opened is None:
            return
        track = self._fragment(record)
        begin = record.opened.time_seconds
        args: dict[str, object] = {"version": record.version}
        if record.merged is not None:
            args |= {"step": record.merged.event.step, "position": record.merged.position}
        yield track.span(f"round {record.round}", begin, self._now, args)
        for attempt in record.attempts:
            closed = attempt.closed.time_seconds
            abandoned = attempt.abandoned
            quorum = max(begin, closed - attempt.grace_seconds)
            yield track.span("quorum", begin, quorum, {})
            yield track.span("grace", quorum, closed, {"reason": attempt.closed.event.reason})
            begin = abandoned.time_seconds if abandoned else self._now
            yield track.span("abandoned merge" if abandoned else "merge", closed, begin, {})

    def _settled_offers(self, record: RoundRecord) -> Iterator[TraceEntry]:
        """Draws a merged round's submitted deltas, with an arrow from each merged one to it."""
        weights = record.weights()
        target = self._fragment(record)
        for offer in record.offers:
            yield self._offer(offer, weights.get(offer.position))
            if offer.fate == "merged" and record.attempts:
                closed = record.attempts[-1].closed.time_seconds
                track = self._learner(offer.event.learner)
                yield from track.arrow(offer.position, offer.time_seconds, target, closed)

    def _offer(self, offer: OfferRecord, weight: float | None) -> TraceEntry:
        """Draws an offer on its learner's track, labelled with its outcome."""
        event = offer.event
        track = self._learner(offer.event.learner)
        args = {
            "position": offer.position,
            "round": event.round,
            "fragment": event.fragment,
            "tokens": event.tokens,
        }
        if offer.fate == "merged":
            return track.anchor("offer merged", offer.time_seconds, {**args, "weight": weight})
        name = f"offer {offer.fate.replace('_', ' ')}"
        return track.mark(name, offer.time_seconds, {**args, "reason": offer.reason})

    def _clipped(
        self, track: TraceTrack, name: str, begin: float, end: float, args: dict[str, object]
    ) -> Iterator[TraceEntry]:
        """Draws the part of a span that lies after the start of the trace."""
        if end > self._begin:
            yield track.span(name, max(begin, self._begin), end, args)

    def _fragment(self, record: RoundRecord) -> TraceTrack:
        return self._tracks.get("syncer", f"fragment {record.fragment}")

    def _learner(self, learner: str) -> TraceTrack:
        return self._tracks.get("learners", f"learner {learner}")
