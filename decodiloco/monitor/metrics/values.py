"""The current values of a run's metrics, from its counters, heartbeats and stream sizes. Pure.

`RunCounters` has the counters and histograms of a run, from its tape. Metric names are in
families.py. Counters belong to the run, not to the exporter: the same tape gives the same counts,
so a restart of the exporter resets nothing.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from decodiloco.health.diagnosis import reason_class
from decodiloco.health.growth import DiskSpace
from decodiloco.health.problems import KINDS
from decodiloco.health.relay import is_leading
from decodiloco.monitor.metrics.families import FAMILY_BY_NAME
from decodiloco.monitor.status.learner_usage import bytes_by_kind
from decodiloco.monitor.status.report import StatusReport, status_report
from decodiloco.monitor.status.run_view import RunView, empty_view
from decodiloco.monitor.status.usage import ProbeResults
from decodiloco.protocol.quorum import decide_window
from decodiloco.protocol.state import Learner, RunState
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
from streams.heartbeats import Heartbeat
from streams.nats.stream_sizes import StreamSize

LEARNER_STATES = ("live", "left", "lost", "quarantined")

REASONS_MAX = 64  # label values of one metric: learners choose some reasons; the rest is "other"

Labels = tuple[str, ...]
Values = dict[str, dict[Labels, float]]


class RunCounters:
    """The view of a run, and what its metrics count. Times are Unix time, from the tape."""

    def __init__(self, opening: Opening) -> None:
        self.view: RunView = empty_view(opening)
        self.counts: Values = {}
        self.histograms: dict[str, Histogram] = {}
        self.last_event_seconds: dict[str, float] = {}
        self.last_merge_seconds: float | None = None
        self.gradient_norms: dict[int, float] = {}
        self.participation: float | None = None
        self._offered_seconds: dict[int, float] = {}
        self._reasons: dict[str, set[str]] = {}
        for name in ("syncer_takeovers", "merges_abandoned"):
            self._add(name, by=0)

    @property
    def state(self) -> RunState:
        return self.view.state

    def apply(self, envelope: Envelope) -> None:
        """Apply and count the next event."""
        live = len(self.view.state.live_learners)
        self.view.apply(envelope)
        event, now = envelope.event, envelope.time_seconds
        self._add("facts", event.kind)
        learner = learner_of(event)
        if learner is not None:
            self.last_event_seconds[learner] = now
        if isinstance(event, DeltaOffered | LearnerLeft) and event.traffic:
            for labels, count in bytes_by_kind(event.traffic).items():
                self._raise_to("traffic_bytes", event.learner, *labels, value=count)
        match event:
            case DeltaOffered():
                self._count_offer(event, envelope)
            case FragmentMerged():
                self._count_merge(event, now, live)
            case WindowClosed():
                self._add_reason("windows_closed", reason=event.reason)
                self._observe("quorum_wait_seconds", event.quorum_seconds)
                self._observe("window_seconds", event.waited_seconds)
            case _:
                self._count(event)

    def _count(self, event: object) -> None:
        match event:
            case DeltaRefused():
                self._add_reason("offers_refused", event.learner, reason=event.reason)
            case MessageRefused():
                self._add_reason("messages_refused", reason=event.reason, by=event.count)
            case MergeAbandoned():
                self._add("merges_abandoned")
                self._count_left_out(event)
            case LearnerLost(learner=learner, reason=reason):
                self._add("learners_lost", learner, reason)
            case LearnerJoined(learner=learner):
                self._add("learners_joined", learner)
            case SyncerTookOver():
                self._add("syncer_takeovers")
            case CheckpointStored(learner=learner):
                self._add("checkpoints_stored", learner)
            case HardshipInjected(hardship=hardship):
                self._add_reason("hardships_injected", reason=hardship)
            case _:
                pass

    def _count_offer(self, offer: DeltaOffered, envelope: Envelope) -> None:
        self._add("offers", offer.learner)
        self._observe("inner_step_seconds", offer.step_seconds)
        self._observe("upload_seconds", offer.upload_seconds)
        self._offered_seconds[envelope.position] = envelope.time_seconds

    def _count_merge(self, merge: FragmentMerged, now_seconds: float, live: int) -> None:
        self._add("merges", str(merge.fragment))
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
            self._add_reason("offers_left_out", reason=each.reason)

    def _add(self, name: str, *labels: str, by: float = 1) -> None:
        counts = self.counts.setdefault(name, {})
        counts[labels] = counts.get(labels, 0) + by

    def _raise_to(self, name: str, *labels: str, value: float) -> None:
        """Follow a reported total, but never down: Prometheus would count all of it again."""
        counts = self.counts.setdefault(name, {})
        counts[labels] = max(counts.get(labels, 0), value)

    def _observe(self, name: str, value: float) -> None:
        if name not in self.histograms:
            self.histograms[name] = Histogram.empty(FAMILY_BY_NAME[name].bounds)
        self.histograms[name].observe(value)

    def _add_reason(self, name: str, *labels: str, reason: str, by: float = 1) -> None:
        """The class of the reason is the last label; a metric has a limited number of classes."""
        label, known = reason_class(reason), self._reasons.setdefault(name, set())
        if len(known) < REASONS_MAX:
            known.add(label)
        self._add(name, *labels, label if label in known else "other", by=by)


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

    def cumulative(self) -> Iterator[tuple[str, int]]:
        """Each bound as text, with the number of values up to it."""
        total = 0
        for bound, count in zip((*self.bounds, None), self.counts, strict=True):
            total += count
            yield ("+Inf" if bound is None else repr(bound)), total


@dataclass(frozen=True, slots=True)
class Observations:
    """What the exporter sees beside the tape, at one moment (Unix time).

    `heartbeats` are the newest by `role/id`; `build` has the versions of decodiloco and Python.
    """

    now_seconds: float
    connected: bool
    heartbeats: Mapping[str, Heartbeat]
    streams: Sequence[StreamSize]
    build: tuple[str, str]
    disks: Sequence[DiskSpace] = ()


def metric_values(counters: RunCounters, observed: Observations) -> Values:
    """Every counter and gauge that has a value, by name and labels without `run`."""
    probes = ProbeResults((), observed.streams, observed.disks)
    report = status_report(counters.view, observed.heartbeats, observed.now_seconds, probes)
    values: Values = {name: dict(counts) for name, counts in counters.counts.items()}
    values["build_info"] = {observed.build: 1.0}
    for name, value in _run_values(counters, report, observed).items():
        if value is not None:
            values[name] = {(): float(value)}
    kinds = [problem["kind"] for problem in report["problems"]]
    values["problem"] = {(kind,): float(kind in kinds) for kind in KINDS}
    values["disk_used_bytes"] = {(d.holds, d.where): d.used_bytes for d in observed.disks}
    values["disk_free_bytes"] = {(d.holds, d.where): d.free_bytes for d in observed.disks}
    values.update(_fragment_values(counters))
    values.update(_learner_values(counters, report, observed))
    values.update(_syncer_values(counters, observed))
    values.update(_merger_values(report))
    values.update(_stream_values(counters, observed))
    return values


def _run_values(
    counters: RunCounters, report: StatusReport, observed: Observations
) -> dict[str, int | float | bool | None]:
    """Values without labels; None for those that have no value yet."""
    state, opened = counters.state, counters.view.opened_seconds
    losses = [evaluation.loss for evaluation in counters.view.comparable_evaluations()]
    return {
        "closed": state.closed is not None,
        "connected": observed.connected,
        "evaluation_loss": report["loss_last"],
        "evaluation_score": -losses[-1] if losses and state.config.evaluates_reward else None,
        "evaluation_loss_best": min(losses, default=None),
        "goodput_ratio": report["goodput"],
        "last_merge_timestamp_seconds": counters.last_merge_seconds,
        "learners_needed": report["learners_needed"],
        "merged_ratio": report["share_merged"],
        "mergers": len(report["mergers"]),
        "oldest_round_timestamp_seconds": min(
            (opened[number] for number in state.rounds if number in opened), default=None
        ),
        "participation_ratio": counters.participation,
        "quorum_size": report["quorum"],
        "rounds_below_quorum": sum(
            round_.is_open and not decide_window(state, round_).quorum_at
            for round_ in state.rounds.values()
        ),
        "rounds_open": len(state.rounds),
        "step": state.step,
        "store_bytes": report["disk"]["store_bytes"],
        "tape_fence": state.fence,
        "tape_last_fact_timestamp_seconds": counters.view.time_seconds,
        "tape_position": state.position,
    }


def _fragment_values(counters: RunCounters) -> Values:
    return {
        "fragment_version": {
            (str(fragment),): version for fragment, version in enumerate(counters.state.versions)
        },
        "outer_gradient_norm": {
            (str(fragment),): norm for fragment, norm in sorted(counters.gradient_norms.items())
        },
    }


def _learner_values(counters: RunCounters, report: StatusReport, observed: Observations) -> Values:
    learners = counters.state.learners
    reports = {item["learner"]: item for item in report["learners"]}
    each: dict[str, dict[str, float | None]] = {
        "inner_steps": {id_: item.learner_step for id_, item in learners.items()},
        "learner_heard": {id_: f"learner/{id_}" in observed.heartbeats for id_ in learners},
        "learner_lag_versions": {id_: item["lag_versions"] for id_, item in reports.items()},
        "learner_last_fact_timestamp_seconds": {**counters.last_event_seconds},
        "learner_step_seconds": {id_: item.step_seconds for id_, item in learners.items()},
        "learner_upload_seconds": {id_: item.upload_seconds for id_, item in learners.items()},
        "learner_waiting": {id_: bool(item["waiting"]) for id_, item in reports.items()},
        "loss": {id_: item["loss"] for id_, item in reports.items()},
        "tokens_trained": {id_: item.tokens_trained for id_, item in learners.items()},
        "digests_differ": {
            id_: not is_equal for id_, is_equal in counters.view.finished_digests().items()
        },
    }
    values: Values = {
        name: {
            (id_,): float(value) for id_, value in sorted(by_learner.items()) if value is not None
        }
        for name, by_learner in each.items()
    }
    values["tokens_settled"] = {
        (id_, fate): tokens
        for id_ in sorted(learners)
        for fate, tokens in _settled_tokens(learners[id_]).items()
    }
    statuses: list[str] = [learner.status for learner in learners.values()]
    values["learners"] = {(state,): statuses.count(state) for state in LEARNER_STATES}
    return values


def _settled_tokens(learner: Learner) -> dict[str, float]:
    """Tokens by outcome, as a mean over the fragments: every fragment settles every token once."""
    sums: dict[str, float] = {}
    for account in learner.accounts:
        for fate, tokens in account.totals().items():
            sums[fate] = sums.get(fate, 0.0) + tokens
    return {fate: tokens / len(learner.accounts) for fate, tokens in sums.items()}


def _syncer_values(counters: RunCounters, observed: Observations) -> Values:
    heard = {
        heartbeat.sender: heartbeat
        for heartbeat in observed.heartbeats.values()
        if heartbeat.role == "syncer"
    }
    leader = counters.state.leader
    names = sorted({*heard, leader} - {""})
    return {
        "syncer_heard": {(name,): float(name in heard) for name in names},
        "syncer_is_leader": {
            (name,): float(name in heard and is_leading(heard[name])) for name in names
        },
    }


def _merger_values(report: StatusReport) -> Values:
    return {
        "merger_merges": {(item["merger"],): item["merges"] for item in report["mergers"]},
        "merger_working": {(item["merger"],): item["working"] for item in report["mergers"]},
    }


def _stream_values(counters: RunCounters, observed: Observations) -> Values:
    streams = observed.streams
    inboxes = counters.state.inboxes
    values: Values = {
        "stream_bytes": {(item.name,): item.bytes for item in streams},
        "stream_bytes_max": {
            (item.name,): item.bytes_max for item in streams if item.bytes_max is not None
        },
        "stream_messages": {(item.name,): item.messages for item in streams},
        "stream_replicas_behind": {(item.name,): item.replicas_behind for item in streams},
        "inbox_pending_messages": {
            (item.region,): max(0, item.last_sequence - inboxes.get(item.region, ("", 0))[1])
            for item in streams
            if item.region is not None
        },
        "tape_lag_facts": {},
    }
    for item in streams:
        if item.region is None:
            values["tape_lag_facts"] = _tape_lags(counters, observed, item.last_sequence)
    return values


def _tape_lags(counters: RunCounters, observed: Observations, last: int) -> dict[Labels, float]:
    """How many events the exporter, the syncers and the evaluator are behind the tape."""

    lags: dict[Labels, float] = {("exporter",): max(0, last - counters.state.position)}
    for key, heartbeat in sorted(observed.heartbeats.items()):
        position = heartbeat.values.get("position")
        if heartbeat.role != "learner" and isinstance(position, int):
            lags[(key,)] = max(0, last - position)
    return lags
