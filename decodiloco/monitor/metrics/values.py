"""The current values of a run's metrics, from its counters, heartbeats and stream sizes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from decodiloco.health.growth import DiskSpace
from decodiloco.health.problems import KINDS
from decodiloco.monitor.metrics.counters import Labels, RunCounters, Values
from decodiloco.monitor.status.report import StatusReport, status_report
from decodiloco.monitor.status.usage import ProbeResults
from decodiloco.protocol.quorum import decide_window
from decodiloco.protocol.state import Learner
from streams.heartbeats import Heartbeat
from streams.nats.stream_sizes import StreamSize

LEARNER_STATES = ("live", "left", "lost", "quarantined")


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
    values: Values = {name: dict(counts) for name, counts in counters.tally.counts.items()}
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
    """Tokens by fate, as a mean over the fragments: every fragment settles every token once."""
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
            (name,): float(name in heard and heard[name].values.get("leading") == 1)
            for name in names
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
