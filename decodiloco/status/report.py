"""The report that `status` prints, from a run's view and the newest heartbeats. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from statistics import median
from typing import Any

from decodiloco.status.run_view import RECENT_ROUNDS, RunView
from decodiloco.status.run_view import empty_view as empty_view
from decodiloco.syncer.quorum import decide_window
from decodiloco.syncer.rounds import offers_for_round
from decodiloco.syncer.state import Learner, Round, RunState
from streams.heartbeats import Heartbeat

StatusReport = dict[str, Any]

VERSIONS_SHOWN_MAX = 32
SLOW_PACE_RATIO = 1.25  # rounds this much slower than their pace are reported


def status_report(
    view: RunView, heartbeats: Mapping[str, Heartbeat], now_seconds: float
) -> StatusReport:
    """The status as plain values, with the keys that `--json` prints.

    `heartbeats` are the newest by `role/id`; `now_seconds` is Unix time, like the tape's times.
    """
    state = view.state
    learners = [
        _learner_report(view, state.learners[id_], heartbeats.get(f"learner/{id_}"))
        for id_ in sorted(state.learners)
    ]
    losses = view.evaluations
    merged, settled = _merged_and_settled(state)
    share = merged / settled if settled else None
    return {
        "run": state.run,
        "phase": "closed" if state.closed else "closing" if state.closing else "open",
        "position": state.position,
        "step": state.step,
        "end_steps": state.config.end.steps,
        "tokens": state.tokens,
        "tokens_per_second": sum(learner["tokens_per_second"] for learner in learners),
        "leader": state.leader or None,
        "fence": state.fence,
        "leader_waits": _leader_waits_for(state, heartbeats),
        "syncers_heard": sorted(b.sender for b in heartbeats.values() if b.role == "syncer"),
        "mergers": _merger_reports(heartbeats),
        "versions": list(state.versions),
        "keep_merges": state.keep_merges or None,
        "horizon": state.retention.horizon.position if state.retention.horizon else 0,
        "pace_seconds": view.pace_seconds or None,
        "round_seconds": _round_seconds(view),
        "rounds": [
            _round_report(view, state.rounds[number], now_seconds)
            for number in sorted(state.rounds)
        ],
        "learners": learners,
        "learners_needed": max(state.config.quorum, state.config.learners_min),
        "share_merged": share,
        "goodput": _goodput(view, share, now_seconds),
        "loss_first": losses[0].loss if losses else None,
        "loss_last": losses[-1].loss if losses else None,
        "loss_step": losses[-1].step if losses else None,
    }


def _leader_waits_for(state: RunState, heartbeats: Mapping[str, Heartbeat]) -> str:
    heartbeat = heartbeats.get(f"syncer/{state.leader}")
    return heartbeat.text("waiting") if heartbeat else ""


def _merger_reports(heartbeats: Mapping[str, Heartbeat]) -> list[StatusReport]:
    """The mergers that send heartbeats; `merges` counts from the start of the process."""
    active = sorted((b for b in heartbeats.values() if b.role == "merger"), key=lambda b: b.sender)
    return [
        {"merger": b.sender, "merges": b.count("merges"), "working": b.count("working")}
        for b in active
    ]


def format_report(report: StatusReport) -> list[str]:
    """The report as plain text, at most 80 columns wide."""
    is_open = report["phase"] == "open"
    of = f" of {report['end_steps']}" if report["end_steps"] and is_open else ""
    return [
        f"run        {report['run']}: {report['phase']} at step {report['step']}{of}, "
        f"position {report['position']}",
        f"syncer     {_syncer_text(report)}",
        *_merger_lines(report),
        f"tokens     {report['tokens']:,}, {report['tokens_per_second']:,.0f} a second; "
        f"merged {_format_percent(report['share_merged'])}; "
        f"goodput {_format_percent(report['goodput'])}",
        f"loss       {_loss_text(report)}",
        f"versions   {_versions_text(report['versions'])}",
        *_retention_lines(report),
        *(_slow_pace_lines(report) if is_open else []),
        "",
        *_learner_lines(report),
        *([""] if report["rounds"] else []),
        *(_round_line(round_) for round_ in report["rounds"]),
    ]


def _syncer_text(report: StatusReport) -> str:
    leader, heard = report["leader"], report["syncers_heard"]
    if report["phase"] == "closed":
        return f"run closed by {leader} (fence {report['fence']})"
    others = ", ".join(syncer for syncer in heard if syncer != leader)
    if leader in heard:
        waits = f", waits for the {report['leader_waits']}" if report["leader_waits"] else ""
        return f"{leader} leads (fence {report['fence']}){waits}; standby: {others or 'none'}"
    lost = f"leader {leader} (fence {report['fence']}) is SILENT" if leader else "no leader"
    if others:
        return f"{lost}; {others} will take over"
    return f"{lost}; start a syncer with `decodiloco syncer`"


def _merger_lines(report: StatusReport) -> list[str]:
    lines = [
        f"{item['merger']}: {item['merges']:,} merges done, {item['working']} in progress"
        for item in report["mergers"]
    ]
    return [f"{'' if number else 'mergers':<11}{line}" for number, line in enumerate(lines)]


def _versions_text(versions: list[int]) -> str:
    if len(versions) > VERSIONS_SHOWN_MAX:
        return f"{min(versions)} to {max(versions)} in {len(versions)} fragments"
    return " ".join(str(version) for version in versions)


def _retention_lines(report: StatusReport) -> list[str]:
    if not (report["horizon"] or report["keep_merges"]):
        return []
    horizon = report["horizon"]
    exact = f"complete from position {horizon} on" if horizon else "complete"
    keeps = f"at least {report['keep_merges']} merges" if report["keep_merges"] else "everything"
    return [f"blobs      {exact}; retention keeps {keeps}"]


def _slow_pace_lines(report: StatusReport) -> list[str]:
    """Shown when rounds open more slowly than their pace because older ones are still open."""
    pace, each = report["pace_seconds"], report["round_seconds"]
    if pace is None or each is None or each <= SLOW_PACE_RATIO * pace:
        return []
    return [
        f"pace       a round every {each:.2f} s instead of {pace:.2f} s: see below who is missing;",
        "           `decodiloco doctor` measures the network",
    ]


def _learner_lines(report: StatusReport) -> list[str]:
    learners, needed = report["learners"], report["learners_needed"]
    lines = []
    if learners:
        width = max(8, *(len(learner["learner"]) for learner in learners))
        lines.append(
            f"{'learner':<{width}}  {'state':<13}{'step':>8}{'tokens/s':>10}{'lag':>5}{'loss':>8}"
            "  last answer"
        )
        lines.extend(_learner_line(learner, width) for learner in learners)
        lines.extend(
            f"{learner['learner']} is quarantined: {learner['quarantined_for']}; fix the cause, "
            "then restart it"
            for learner in learners
            if learner["quarantined_for"]
        )
    if len(learners) < needed:
        lines.append(f"waiting for learners: {len(learners)} of {needed} have joined")
    return lines


def _learner_line(learner: StatusReport, width: int) -> str:
    state = f"waits: {learner['waiting']}" if learner["waiting"] else learner["state"]
    loss = "-" if learner["loss"] is None else f"{learner['loss']:.3f}"
    answer = "none"
    if learner["last_round"] is not None:
        answer = f"round {learner['last_round']}, fragment {learner['last_fragment']}"
    return (
        f"{learner['learner']:<{width}}  {state:<13}{learner['step']:>8}"
        f"{learner['tokens_per_second']:>10,.0f}{learner['lag_versions']:>5}{loss:>8}  {answer}"
    )


def _round_line(round_: StatusReport) -> str:
    missing = ", ".join(round_["missed"])
    age = f" for {round_['seconds']:.0f} s" if round_["seconds"] >= 1 else ""
    answers = f"missing{age}: {missing}" if missing else "all answered"
    return (
        f"round {round_['round']}: fragment {round_['fragment']}, version {round_['version']}, "
        f"{round_['phase']}; {answers}"
    )


def _learner_report(view: RunView, learner: Learner, heartbeat: Heartbeat | None) -> StatusReport:
    step = max(learner.learner_step, heartbeat.count("learner_step") if heartbeat else 0)
    step_seconds = (
        (heartbeat.seconds("step_seconds") if heartbeat else 0.0) or learner.step_seconds or 0.0
    )
    tokens = max(learner.tokens_trained, heartbeat.count("tokens_trained") if heartbeat else 0)
    live = learner.status == "live"
    rate = tokens / step / step_seconds if live and step and step_seconds else 0.0
    waiting = heartbeat.text("waiting") if heartbeat else ""
    loss = heartbeat.number("loss") if heartbeat else None
    answered = view.last_answers.get(learner.id)
    newest = view.state.versions
    return {
        "learner": learner.id,
        "state": _learner_state(learner, heartbeat, waiting),
        "incarnation": learner.incarnation,
        "step": step,
        "tokens": tokens,
        "tokens_per_second": rate,
        "lag_versions": max(
            (a - b for a, b in zip(newest, learner.adopted, strict=True)), default=0
        ),
        "loss": (learner.loss if loss is None else loss) if step else None,
        "last_round": answered[0] if answered else None,
        "last_fragment": answered[1] if answered else None,
        "waiting": waiting or None,
        "quarantined_for": learner.marked_for if learner.status == "quarantined" else None,
    }


def _learner_state(learner: Learner, heartbeat: Heartbeat | None, waiting: str) -> str:
    if learner.status != "live":
        return learner.status
    if heartbeat is None:
        return "silent"
    return "waiting" if waiting else "training"


def _round_report(view: RunView, round_: Round, now_seconds: float) -> StatusReport:
    state = view.state
    opened = view.opened_seconds.get(round_.number, now_seconds)
    if round_.is_open:
        answered = [offer.learner for offer in offers_for_round(state, round_)]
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


def _merged_and_settled(state: RunState) -> tuple[int, int]:
    merged = settled = 0
    for id_ in sorted(state.learners):
        for fragment in range(len(state.versions)):
            fates = state.learners[id_].token_fates(fragment)
            merged += fates["merged"]
            settled += sum(fates.values()) - fates["open"]
    return merged, settled


def _goodput(view: RunView, share: float | None, now_seconds: float) -> float | None:
    """The share of all learner time that went into steps whose work was merged."""
    useful = allocated = 0.0
    end = view.time_seconds if view.state.closed else now_seconds
    for id_ in sorted(view.active_periods):
        learner = view.state.learners[id_]
        for period in view.active_periods[id_]:
            is_active = period.ended_seconds is None
            last_step = learner.learner_step if is_active else period.ended_step
            last_seconds = end if period.ended_seconds is None else period.ended_seconds
            useful += max(0, last_step - period.began_step) * (learner.step_seconds or 0.0)
            allocated += last_seconds - period.began_seconds
    if share is None or allocated <= 0:
        return None
    return min(1.0, useful / allocated) * share


def _format_percent(share: float | None) -> str:
    return "-" if share is None else f"{100 * share:.0f} %"


def _loss_text(report: StatusReport) -> str:
    if report["loss_last"] is None:
        return "not evaluated yet"
    first, last, step = report["loss_first"], report["loss_last"], report["loss_step"]
    return f"{first:.3f} -> {last:.3f} at step {step} (held-out)"
