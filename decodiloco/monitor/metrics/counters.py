"""Counters and histograms of a run, from its tape. Pure; metric names are in families.py.

Counters belong to the run, not to the exporter: the same tape gives the same counts, so a restart
of the exporter resets nothing.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, field

from decodiloco.health.diagnosis import reason_class
from decodiloco.monitor.metrics.families import FAMILY_BY_NAME
from decodiloco.monitor.status.learner_usage import bytes_by_kind
from decodiloco.monitor.status.run_view import RunView, empty_view
from decodiloco.protocol.state import RunState
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.events import (
    CheckpointStored,
    DeltaOffered,
    DeltaRefused,
    FragmentMerged,
    HardshipInjected,
    LearnerJoined,
    LearnerLeft,
    LearnerLost,
    MergeAbandoned,
    MessageRefused,
    SyncerTookOver,
    WindowClosed,
    learner_of,
)

REASONS_MAX = 64  # label values of one metric: learners choose some reasons; the rest is "other"

Labels = tuple[str, ...]
Values = dict[str, dict[Labels, float]]


class RunCounters:
    """The view of a run, and what its metrics count. Times are Unix time, from the tape."""

    def __init__(self, opening: Opening) -> None:
        self.view: RunView = empty_view(opening)
        self.tally = Tally()
        self.last_event_seconds: dict[str, float] = {}
        self.last_merge_seconds: float | None = None
        self.gradient_norms: dict[int, float] = {}
        self.participation: float | None = None
        self._offered_seconds: dict[int, float] = {}
        self._reasons: dict[str, set[str]] = {}
        for name in ("syncer_takeovers", "merges_abandoned"):
            self.tally.add(name, by=0)

    @property
    def state(self) -> RunState:
        return self.view.state

    def apply(self, envelope: Envelope) -> None:
        """Apply and count the next event."""
        live = len(self.view.state.live_learners)
        self.view.apply(envelope)
        event, now = envelope.event, envelope.time_seconds
        self.tally.add("facts", event.kind)
        learner = learner_of(event)
        if learner is not None:
            self.last_event_seconds[learner] = now
        if isinstance(event, DeltaOffered | LearnerLeft) and event.traffic:
            for labels, count in bytes_by_kind(event.traffic).items():
                self.tally.raise_to("traffic_bytes", event.learner, *labels, value=count)
        match event:
            case DeltaOffered():
                self._count_offer(event, envelope)
            case FragmentMerged():
                self._count_merge(event, now, live)
            case WindowClosed():
                self.tally.add("windows_closed", self._reason_label("windows_closed", event.reason))
                self._observe("quorum_wait_seconds", event.quorum_seconds)
                self._observe("window_seconds", event.waited_seconds)
            case _:
                self._count(event)

    def _count(self, event: object) -> None:
        match event:
            case DeltaRefused():
                reason = self._reason_label("offers_refused", event.reason)
                self.tally.add("offers_refused", event.learner, reason)
            case MessageRefused():
                reason = self._reason_label("messages_refused", event.reason)
                self.tally.add("messages_refused", reason, by=event.count)
            case MergeAbandoned():
                self.tally.add("merges_abandoned")
                self._count_left_out(event)
            case LearnerLost(learner=learner, reason=reason):
                self.tally.add("learners_lost", learner, reason)
            case LearnerJoined(learner=learner):
                self.tally.add("learners_joined", learner)
            case SyncerTookOver():
                self.tally.add("syncer_takeovers")
            case CheckpointStored(learner=learner):
                self.tally.add("checkpoints_stored", learner)
            case HardshipInjected(hardship=hardship):
                reason = self._reason_label("hardships_injected", hardship)
                self.tally.add("hardships_injected", reason)
            case _:
                pass

    def _count_offer(self, offer: DeltaOffered, envelope: Envelope) -> None:
        self.tally.add("offers", offer.learner)
        self._observe("inner_step_seconds", offer.step_seconds)
        self._observe("upload_seconds", offer.upload_seconds)
        self._offered_seconds[envelope.position] = envelope.time_seconds

    def _count_merge(self, merge: FragmentMerged, now_seconds: float, live: int) -> None:
        self.tally.add("merges", str(merge.fragment))
        self._observe("merge_seconds", merge.merge_seconds)
        for position in merge.contributions:
            offered_seconds = self._offered_seconds.get(position)
            if offered_seconds is not None:
                self._observe("offer_to_merge_seconds", max(0.0, now_seconds - offered_seconds))
        self._count_left_out(merge)
        unsettled = self.view.state.offers
        self._offered_seconds = {
            position: seconds
            for position, seconds in self._offered_seconds.items()
            if position in unsettled
        }
        self.gradient_norms[merge.fragment] = merge.outer_gradient_norm
        self.last_merge_seconds = now_seconds
        self.participation = min(1.0, len(merge.contributions) / max(1, live))

    def _count_left_out(self, merge: FragmentMerged | MergeAbandoned) -> None:
        for each in merge.left_out:
            self.tally.add("offers_left_out", self._reason_label("offers_left_out", each.reason))

    def _observe(self, name: str, value: float) -> None:
        self.tally.observe(name, value, FAMILY_BY_NAME[name].bounds)

    def _reason_label(self, name: str, text: str) -> str:
        """The class of a reason as a label, with a limit on the number of classes per metric."""
        label, known = reason_class(text), self._reasons.setdefault(name, set())
        if label not in known and len(known) >= REASONS_MAX:
            return "other"
        known.add(label)
        return label


@dataclass(slots=True)
class Histogram:
    """The number of values up to each bound; the last count is of those above all bounds."""

    bounds: tuple[float, ...]
    counts: list[int]
    sum: float = 0.0

    @classmethod
    def empty(cls, bounds: tuple[float, ...]) -> Histogram:
        return cls(bounds, [0] * (len(bounds) + 1))

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.sum += value

    @property
    def count(self) -> int:
        return sum(self.counts)

    def cumulative(self) -> Iterator[tuple[str, int]]:
        """Each bound as text, with the number of values up to it."""
        total = 0
        for bound, count in zip((*self.bounds, None), self.counts, strict=True):
            total += count
            yield ("+Inf" if bound is None else repr(bound)), total


@dataclass(slots=True)
class Tally:
    """The counters and histograms of a run, by metric name."""

    counts: Values = field(default_factory=dict)
    histograms: dict[str, Histogram] = field(default_factory=dict)

    def add(self, name: str, *labels: str, by: float = 1) -> None:
        """Increase a counter."""
        counts = self.counts.setdefault(name, {})
        counts[labels] = counts.get(labels, 0) + by

    def raise_to(self, name: str, *labels: str, value: float) -> None:
        """Follow a reported total, but never down: Prometheus would count all of it again."""
        counts = self.counts.setdefault(name, {})
        counts[labels] = max(counts.get(labels, 0), value)

    def observe(self, name: str, value: float, bounds: tuple[float, ...]) -> None:
        """Add a value to a histogram."""

        if name not in self.histograms:
            self.histograms[name] = Histogram.empty(bounds)
        self.histograms[name].observe(value)
