"""The report that `status` prints, from a run's view and the newest heartbeats."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import pairwise
from statistics import median, median_high
from typing import Any

from decodiloco.config.time_left import seconds_left, shown_progress
from decodiloco.config.times import ROUND_STALLED_SECONDS
from decodiloco.health.activity import Presence, RunActivity
from decodiloco.health.diagnosis import (
    QuorumSizes,
    diagnose,
    quorum_sizes,
    recent_refusals,
    repeated_replacements,
)
from decodiloco.health.merged_share import SHARE_KEYS, low_share_problems, merged_shares
from decodiloco.health.problems import for_guest
from decodiloco.health.relay import TEXT_BYTES_MAX, hang_in, seconds_since_evaluation
from decodiloco.monitor.status.learner_usage import total, traffic_report
from decodiloco.monitor.status.rollback import ForkSource, incident_problems, rollback_report
from decodiloco.monitor.status.run_view import RECENT_ROUNDS, RunView
from decodiloco.monitor.status.steering import steering_report
from decodiloco.monitor.status.usage import ProbeResults, disk_problems, disk_report
from decodiloco.protocol.quorum import decide_window
from decodiloco.protocol.rounds import deltas_for_round
from decodiloco.protocol.state import Learner, Round
from streams.heartbeats import COUNT_MAX, Heartbeat
from streams.sanitize import sanitize

StatusReport = dict[str, Any]

NO_PROBES, ANY_SOURCE = ProbeResults(), ForkSource()
NEEDS_STATE = (
    *(
        "end_steps",
        "tokens",
        "versions",
        "keep_merges",
        "history_bytes_max",
        "horizon",
        "round_seconds",
        "quorum",
    ),
    *("quorum_configured", "learners_needed", "share_merged", "goodput"),
    *("loss_first", "loss_last", "loss_step", "dataset_digest", "seconds_left", "settings"),
    *("parent", "changes", "incidents", "spikes", "end_tokens", "unit", "evaluates_reward"),
    *("progress", "global_step", "loss_global_step"),
)


def status_report(
    view: RunView,
    heartbeats: Mapping[str, Heartbeat],
    now_seconds: float,
    probes: ProbeResults = NO_PROBES,
    source: ForkSource = ANY_SOURCE,
) -> StatusReport:
    """The status as plain values, with the keys that `--json` prints.

    `heartbeats` are the newest by `role/id`; `now_seconds` is Unix time, like the tape's times.
    """
    state, shares = view.state, merged_shares(view.state, heartbeats, view.activity)
    learners: list[dict[str, Any]] = [
        _learner_report(view, state.learners[id_], heartbeats.get(f"learner/{id_}"), now_seconds)
        | each.as_plain()
        for id_, each in shares.items()
    ]
    rollback = rollback_report(view, source)
    found = [*low_share_problems(shares), *incident_problems(rollback["incidents"])]
    probes = replace(probes, problems=[*probes.problems, *found])
    losses = view.comparable_evaluations()
    counted = sum(each.counted for each in shares.values())
    quorum = quorum_sizes(state)
    share = sum(each.merged for each in shares.values()) / counted if counted else None
    token_rate = sum(learner["tokens_per_second"] for learner in learners)
    return {
        "run": state.run,
        "complete": True,
        **_activity_report(view.activity, quorum, heartbeats, now_seconds, probes),
        "end_steps": state.config.end.steps,
        "end_tokens": state.config.end.tokens,
        "seconds_left": _seconds_left(view, token_rate, now_seconds),
        "progress": _progress(view, learners),
        "global_step": max((each["global_step"] or 0 for each in learners), default=0) or None,
        "tokens": state.tokens,
        "unit": state.config.work_unit,
        "tokens_per_second": token_rate,
        "versions": list(state.versions),
        "settings": _settings_report(view),
        "history_bytes_max": state.config.retention.history_mb * 10**6 or None,
        "keep_merges": state.keep_merges or None,
        "horizon": state.retention.horizon.position if state.retention.horizon else 0,
        "round_seconds": _round_seconds(view),
        "rounds": [
            _round_report(view, state.rounds[number], now_seconds)
            for number in sorted(state.rounds)
        ],
        "learners": learners,
        "learners_needed": quorum.to_start,
        "quorum": quorum.current,
        "quorum_configured": quorum.configured,
        "share_merged": share,
        "goodput": _goodput(view, share, now_seconds),
        "evaluates_reward": view.state.config.evaluates_reward,
        "loss_first": losses[0].loss if losses else None,
        "loss_last": losses[-1].loss if losses else None,
        "loss_step": losses[-1].step if losses else None,
        "loss_global_step": (losses[-1].global_step or None) if losses else None,
        "dataset_digest": losses[-1].dataset_digest.hex() if losses else None,
        **steering_report(view),
        **rollback,
    }


def shown_step(learner: StatusReport) -> int | None:
    """What people read as a learner's step: that of its script, if it has reported one."""
    step: int | None = learner["global_step"] or learner["step"]
    return step


def partial_report(
    run: str,
    activity: RunActivity,
    heartbeats: Mapping[str, Heartbeat],
    now_seconds: float,
    probes: ProbeResults,
) -> StatusReport:
    """The same keys from the end of a tape; what needs the store or the whole tape is None."""
    heard = {
        each.sender: Presence("live") for each in heartbeats.values() if each.role == "learner"
    }
    learners = [
        _presence_report(id_, presence, heartbeats.get(f"learner/{id_}"), now_seconds)
        for id_, presence in sorted({**heard, **activity.learners}.items())
    ]
    report = _activity_report(activity, None, heartbeats, now_seconds, probes)
    if not activity.position:
        report.update(phase=None, position=None, fence=None)
    return {
        "run": run,
        "complete": False,
        **report,
        **dict.fromkeys(NEEDS_STATE),
        "tokens_per_second": sum(learner["tokens_per_second"] for learner in learners),
        "rounds": [],
        "learners": learners,
    }


def _activity_report(
    activity: RunActivity,
    quorum: QuorumSizes | None,
    heartbeats: Mapping[str, Heartbeat],
    now_seconds: float,
    probes: ProbeResults,
) -> StatusReport:
    disk = disk_report(activity, probes, now_seconds)
    if quorum is None:  # the run's retention is unknown too
        disk.update(store_bytes=None, store_bytes_per_day=None)
    observed = [*probes.problems, *disk_problems(disk)]
    problems = diagnose(activity, quorum, heartbeats, now_seconds, observed)
    leader = heartbeats.get(f"syncer/{activity.leader}")
    return {
        "problems": [
            (for_guest(each) if probes.is_guest else each).as_plain() for each in problems
        ],
        "phase": activity.phase,
        "position": activity.position,
        "step": activity.step,
        "leader": activity.leader or None,
        "fence": activity.fence,
        "leader_waits": leader.text("waiting") if leader else "",
        "syncers_heard": sorted(b.sender for b in heartbeats.values() if b.role == "syncer"),
        "mergers": _merger_reports(heartbeats),
        "lr": _learning_rate(activity, heartbeats),
        "pace_seconds": activity.pace_seconds or None,
        "refusals": recent_refusals(activity, now_seconds),
        "disk": disk,
    }


def _progress(view: RunView, learners: list[StatusReport]) -> float | None:
    """By the learners' own counts, which are ahead of the merged ones."""
    state = view.state
    tokens = state.opening.tokens + sum(each["tokens"] for each in learners)
    return shown_progress(state.config.end, state.step, tokens, state.closed)


def _learning_rate(activity: RunActivity, heartbeats: Mapping[str, Heartbeat]) -> float | None:
    """The median of what live learners report. A user's script need not follow `run.training`."""
    live = (f"learner/{id_}" for id_, each in activity.learners.items() if each.status == "live")
    rates = [heartbeats[key].number("lr") or 0.0 for key in live if key in heartbeats]
    known = [rate for rate in rates if 0 < rate <= COUNT_MAX]
    return median_high(known) if known else None


def _settings_report(view: RunView) -> StatusReport:
    """The settings that can change, as they are in force, and the syncer's newest change."""
    settings, change = view.state.settings, view.last_change
    return {
        "inner_steps": settings.inner_steps,
        "delta_codec": settings.codecs.delta,
        "fragment_codec": settings.codecs.fragment,
        "changed_round": change.round if change else None,
        "changed_for": sanitize(change.reason) if change else None,
    }


def _merger_reports(heartbeats: Mapping[str, Heartbeat]) -> list[StatusReport]:
    """The mergers that send heartbeats; `merges` counts from the start of the process."""
    active = sorted((b for b in heartbeats.values() if b.role == "merger"), key=lambda b: b.sender)
    return [
        {"merger": b.sender, "merges": b.count("merges"), "working": b.count("working")}
        for b in active
    ]


def _presence_report(
    id_: str, learner: Presence, heartbeat: Heartbeat | None, now_seconds: float
) -> StatusReport:
    """What is known of a learner without the syncer's state."""
    waiting = heartbeat.text("waiting") if heartbeat else ""
    return {
        "learner": id_,
        "state": _learner_state(learner, heartbeat, waiting),
        "incarnation": heartbeat.count("incarnation") if heartbeat else None,
        "step": heartbeat.count("learner_step") if heartbeat else None,
        "global_step": (heartbeat.count("global_step") or None) if heartbeat else None,
        "tokens": heartbeat.count("tokens_trained") if heartbeat else None,
        "tokens_per_second": _rate(heartbeat) if heartbeat and learner.status == "live" else 0.0,
        "loss": heartbeat.number("loss") if heartbeat else None,
        **dict.fromkeys(("lag_versions", "last_round", "last_fragment", "traffic", *SHARE_KEYS)),
        "waiting": waiting or None,
        "evaluating": heartbeat is not None and seconds_since_evaluation(heartbeat) == 0,
        "slow_transfer": (heartbeat.text("slow", TEXT_BYTES_MAX) if heartbeat else "") or None,
        "quarantined_for": learner.why if learner.status == "quarantined" else None,
        "replaced": len(repeated_replacements(learner, now_seconds)),
    }


def _rate(heartbeat: Heartbeat) -> float:
    """Tokens a second as the learner measures them; older releases report only a step time."""
    rate = heartbeat.number("tokens_per_second")
    if rate is None:
        seconds = heartbeat.count("learner_step") * heartbeat.seconds("step_seconds")
        rate = heartbeat.count("tokens_trained") / seconds if seconds else 0.0
    return rate if 0 <= rate <= COUNT_MAX else 0.0


def _learner_report(
    view: RunView, learner: Learner, heartbeat: Heartbeat | None, now_seconds: float
) -> StatusReport:
    presence = replace(view.activity.learners[learner.id], status=learner.status)
    heard = _presence_report(learner.id, presence, heartbeat, now_seconds)
    step, loss = max(learner.learner_step, heard["step"] or 0), heard["loss"]
    answered = view.last_answers.get(learner.id)
    newest, meter = view.state.versions, view.traffic.get(learner.id)
    return {
        **heard,
        "incarnation": learner.incarnation,
        "step": max(0, step - _idle_steps(view, learner, heartbeat)),
        "global_step": max(view.global_step_of(learner), heard["global_step"] or 0) or None,
        "tokens": max(learner.tokens_trained, heard["tokens"] or 0),
        "lag_versions": max(
            (a - b for a, b in zip(newest, learner.adopted, strict=True)), default=0
        ),
        "loss": (learner.loss if loss is None else loss) if step else None,
        "last_round": answered[0] if answered else None,
        "last_fragment": answered[1] if answered else None,
        "quarantined_for": learner.marked_for if learner.status == "quarantined" else None,
        "traffic": learner.traffic and traffic_report(learner.traffic, meter),
    }


def _idle_steps(view: RunView, learner: Learner, heartbeat: Heartbeat | None) -> int:
    """Those in which a learner has only answered rounds, after its script's last step."""
    if learner.status == "left" and (left := view.departures.get(learner.id)):
        return left.idle_steps
    return heartbeat.count("idle_steps") if heartbeat else 0


def _learner_state(learner: Presence, heartbeat: Heartbeat | None, waiting: str) -> str:
    if learner.status != "live":
        return learner.status
    if heartbeat is None:
        return "silent"
    if hang_in(heartbeat):
        return "hung"
    return "waiting" if waiting else "training"


def _round_report(view: RunView, round_: Round, now_seconds: float) -> StatusReport:
    state = view.state
    opened = view.opened_seconds.get(round_.number, now_seconds)
    if round_.is_open:
        answered = [offer.learner for offer in deltas_for_round(state, round_)]
    else:
        answered = sorted(state.offers[p].learner for p in round_.offers if p in state.offers)
    return {
        "round": round_.number,
        "fragment": round_.fragment,
        "version": round_.version,
        "phase": "open" if round_.is_open else "merging",
        "answered": answered,
        "missed": list(decide_window(state, round_).missed) if round_.is_open else [],
        "seconds": max(0.0, now_seconds - opened),
    }


def _round_seconds(view: RunView) -> float | None:
    """The median time between the newest rounds; None before the second round."""
    newest = list(view.opened_seconds.values())[-RECENT_ROUNDS - 1 :]
    gaps = [after - before for before, after in pairwise(newest)]
    return median(gaps) if gaps else None


def _seconds_left(view: RunView, token_rate: float, now_seconds: float) -> float | None:
    """At the rate of the newest rounds; None while the next one is long overdue."""
    state, newest = view.state, list(view.opened_seconds.values())[-RECENT_ROUNDS - 1 :]
    span_seconds = newest[-1] - newest[0] if newest else 0.0
    if view.activity.phase != "open" or span_seconds <= 0:
        return None
    if now_seconds - newest[-1] > max(ROUND_STALLED_SECONDS, 2 * span_seconds):
        return None
    rates = (len(newest) - 1) / span_seconds, token_rate
    return seconds_left(state.config.end, (state.step, state.tokens), rates)


def _goodput(view: RunView, share: float | None, now_seconds: float) -> float | None:
    """The fraction of all learner time, downtime included, in steps whose work was merged."""
    end = view.time_seconds if view.state.closed else now_seconds
    useful, allocated = total([each for own in view.active_periods.values() for each in own], end)
    if share is None or allocated <= 0:
        return None
    return min(1.0, useful / allocated) * share  # our clock may be behind the tape's
