"""The problems of a run, from its activity and the newest heartbeats."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from decodiloco.config.times import DIAGNOSIS_SECONDS, PROBLEM_RECENT_SECONDS, ROUND_STALLED_SECONDS
from decodiloco.health.activity import Presence, RunActivity
from decodiloco.health.problems import Problem, format_some, worst_first
from decodiloco.health.relay import (
    disk_error_in,
    hang_in,
    is_leading,
    problems_in,
    seconds_since_evaluation,
    wait_in,
)
from decodiloco.process.units import format_age
from decodiloco.protocol.state import RunState
from streams.heartbeats import Heartbeat

REPLACEMENTS_MIN = 3  # fewer are ordinary restarts after a kill
OPPOSED_DELTAS_MIN = 3  # fewer occur by chance, once a small fragment has nearly converged
# Their advice is to start a process.
_START_SOMETHING = ("no_leader", "too_few_joined", "no_quorum", "quarantined", "quorum_lowered")
# These do not explain why a round stays open.
_STALL_NO_ROUND = (
    "loss_spike",
    "training_loss_spike",
    "quorum_lowered",
    "low_merged_share",
    "disk_filling",
    "scripts_differ",
)
_REASON_WORDS = re.compile(r"[a-zA-Z]+(?: [a-zA-Z]+){0,4}")


@dataclass(frozen=True, slots=True)
class QuorumSizes:
    """K as it is now and as configured, and the learners that the first round needs."""

    current: int
    configured: int
    to_start: int


def quorum_sizes(state: RunState) -> QuorumSizes:
    """The sizes that hold in this state."""
    config = state.config
    return QuorumSizes(state.quorum, config.quorum, max(config.quorum, config.learners_min))


def diagnose(
    activity: RunActivity,
    quorum: QuorumSizes | None,
    heartbeats: Mapping[str, Heartbeat],
    now_seconds: float,
    observed: Sequence[Problem] = (),
) -> list[Problem]:
    """The problems, worst first, at most one of each kind.

    `heartbeats` are the recent ones by `role/id`. `observed` are problems that the caller found in
    the store, on a disk or in the token accounts. `quorum` is None if the caller has only the end
    of the tape; the leader's diagnosis then fills the gaps.
    """
    if wrong_log := [problem for problem in observed if problem.kind in ("log_lost", "log_old")]:
        return wrong_log  # all else would be concluded from the wrong tape
    found = [*_waits(heartbeats), *_hangs(activity, heartbeats), *observed]
    if differences := [*activity.differences.found.values()]:
        found.append(Problem("scripts_differ", format_some(differences, ". ")))
    if activity.phase == "closed":
        return worst_first([*found, *_clipping(activity)])
    leaders = [heartbeat for heartbeat in heartbeats.values() if is_leading(heartbeat)]
    if not leaders:
        found.append(_no_leader(activity, heartbeats, now_seconds))
    if quorum is not None:
        found += _quorum(activity, quorum, heartbeats, now_seconds)
    if all(problem.kind in _STALL_NO_ROUND for problem in found):
        found += _stalled_round(activity, heartbeats, now_seconds)
    found += _duplicate_ids(activity, now_seconds)
    found += _quarantines(activity)
    found += _refusals(activity, now_seconds)
    found += _clipping(activity)
    found += _unwritable_disks(heartbeats)
    if quorum is None:
        found += [problem for leader in leaders for problem in problems_in(leader)]
    if not leaders and any(problem.kind.startswith("store_") for problem in observed):
        # Only the store can show whether this log is the newest.
        advice = "repair the store first, then run `decodiloco status` again"
        found = [
            replace(problem, instead=advice) if problem.kind in _START_SOMETHING else problem
            for problem in found
        ]
    return worst_first(found)


def recent_refusals(activity: RunActivity, now_seconds: float) -> list[dict[str, Any]]:
    """Counts by sender and class of reason, most frequent first, with the newest reason."""
    groups: dict[tuple[str, str], dict[str, Any]] = {}
    for refusal in activity.refusals:
        if now_seconds - refusal.seconds <= PROBLEM_RECENT_SECONDS:
            empty = {"sender": refusal.sender, "count": 0, "since": refusal.seconds}
            group = groups.setdefault((refusal.sender, reason_class(refusal.reason)), empty)
            group.update(count=group["count"] + refusal.count, reason=refusal.reason)
    return sorted(groups.values(), key=lambda group: -group["count"])


def reason_class(reason: str) -> str:
    """The first words of a reason, up to a number or a name."""
    words = _REASON_WORDS.match(reason.replace("_", " ").replace("-", " "))
    return words.group(0).lower() if words else "other"


def repeated_replacements(learner: Presence, now_seconds: float) -> list[float]:
    """The recent times at which a live incarnation was replaced, if they are too many."""
    times = [
        seconds
        for seconds in learner.replaced_seconds
        if now_seconds - seconds <= PROBLEM_RECENT_SECONDS
    ]
    return times if len(times) >= REPLACEMENTS_MIN else []


def _clipping(activity: RunActivity) -> Iterator[Problem]:
    if remarks := [remark for _, remark in sorted(activity.clipped.items())]:
        more = f"; {len(remarks)} fragments have such tensors" if len(remarks) > 1 else ""
        yield Problem("clipping", remarks[0] + more)


def _unwritable_disks(heartbeats: Mapping[str, Heartbeat]) -> Iterator[Problem]:
    """Names the learners that cannot write their disks, with the error of the first."""
    errors = {}
    for heartbeat in heartbeats.values():
        if why := disk_error_in(heartbeat):
            errors[heartbeat.sender] = why
    if errors:
        yield Problem("disk_unwritable", f"{format_some(sorted(errors))} ({errors[min(errors)]})")


def _hangs(activity: RunActivity, heartbeats: Mapping[str, Heartbeat]) -> Iterator[Problem]:
    """Names the learners whose heartbeats report a hang.

    One that has left for its hang does not count, although its last heartbeat is still recent.
    """
    gone = {name for name, learner in activity.learners.items() if learner.status == "left"}
    hangs = {
        heartbeat.sender: text
        for _, heartbeat in sorted(heartbeats.items())
        if (text := hang_in(heartbeat)) and heartbeat.sender not in gone
    }
    if hangs:
        parts = [f"learner {name} has made {text}" for name, text in hangs.items()]
        yield Problem("learner_hung", format_some(parts, ". "), subject=min(hangs))


def _waits(heartbeats: Mapping[str, Heartbeat]) -> Iterator[Problem]:
    """One problem for each kind of failure that processes wait on, with who waits."""
    waiting: dict[str, dict[str, str]] = {}  # the error texts, by kind and then by process
    for _, heartbeat in sorted(heartbeats.items()):
        kind, why = wait_in(heartbeat)
        if kind:
            waiting.setdefault(kind, {})[f"{heartbeat.role} {heartbeat.sender}"] = why
    for kind, reasons in waiting.items():
        why = next((f" ({reason})" for reason in reasons.values() if reason), "")
        verb = "waits" if len(reasons) == 1 else "wait"
        yield Problem(kind, f"{format_some(list(reasons))} {verb} for it{why}")


def _no_leader(
    activity: RunActivity, heartbeats: Mapping[str, Heartbeat], now_seconds: float
) -> Problem:
    """The problem that no syncer leads. If standbys are heard, its advice is to wait for them."""
    who = f"{activity.leader} led last" if activity.leader else "none has led yet"
    detail = f"{who}; the last event was {format_age(now_seconds - activity.time_seconds)} ago"
    standbys = sorted(
        heartbeat.sender for heartbeat in heartbeats.values() if heartbeat.role == "syncer"
    )
    wait = f"wait for {format_some(standbys)} to take over; if that fails, its log says why"
    return Problem("no_leader", detail, activity.time_seconds, instead=wait if standbys else "")


def _quorum(
    activity: RunActivity,
    quorum: QuorumSizes,
    heartbeats: Mapping[str, Heartbeat],
    now_seconds: float,
) -> Iterator[Problem]:
    """The problems of too few learners: to begin, to keep the configured quorum, or to merge."""
    learners = activity.learners
    if len(learners) < quorum.to_start:
        names = f" ({format_some(sorted(learners))})" if learners else ""
        yield Problem("too_few_joined", f"{len(learners)} of {quorum.to_start} have joined{names}")
        return
    if quorum.current < quorum.configured:
        detail = (
            f"a merge needs {quorum.current} instead of {quorum.configured}, after a quarantine"
        )
        yield Problem("quorum_lowered", detail, subject=str(quorum.current))
    missing = [
        name
        for name, learner in sorted(learners.items())
        if not _can_answer(learner, f"learner/{name}" in heartbeats, now_seconds)
    ]
    live = len(learners) - len(missing)
    if live >= quorum.current or activity.phase != "open":  # closing needs no quorum
        return
    missing.sort(key=lambda name: -(learners[name].seen_seconds or 0.0))  # last seen first
    who = format_some([f"{name} ({_absence(learners[name], now_seconds)})" for name in missing])
    last_needed = missing[quorum.current - live - 1]  # the quorum was lost when this one went
    since_seconds = learners[last_needed].seen_seconds
    age = "" if since_seconds is None else f" for {format_age(now_seconds - since_seconds)}"
    detail = f"a merge needs {quorum.current}, {live} live; too few{age}; missing: {who}"
    yield Problem("no_quorum", detail, since_seconds)


def _can_answer(learner: Presence, is_heard: bool, now_seconds: float) -> bool:
    """Whether a learner can answer a round: it sends heartbeats, or has a fresh event.

    The event counts since a learner joins before its first heartbeat.
    """
    if is_heard:
        return learner.status in ("live", "lost")
    if learner.status != "live" or learner.seen_seconds is None:
        return False
    return abs(now_seconds - learner.seen_seconds) <= DIAGNOSIS_SECONDS


def _absence(learner: Presence, now_seconds: float) -> str:
    status = "silent" if learner.status == "live" else learner.status
    if learner.seen_seconds is None:
        return status
    return f"{status}, last seen {format_age(now_seconds - learner.seen_seconds)} ago"


def _stalled_round(
    activity: RunActivity, heartbeats: Mapping[str, Heartbeat], now_seconds: float
) -> Iterator[Problem]:
    """Rounds that are open for too long. A learner owes no delta for the time of an evaluation."""
    limit = max(ROUND_STALLED_SECONDS, 10 * activity.pace_seconds, 2 * activity.round_seconds)
    excused = {
        heartbeat.sender
        for heartbeat in heartbeats.values()
        if heartbeat.role == "learner" and seconds_since_evaluation(heartbeat) <= limit
    }
    for number, round_ in sorted(activity.rounds.items()):
        if now_seconds - round_.opened_seconds <= limit:
            continue
        missing = [
            name
            for name, learner in sorted(activity.learners.items())
            if learner.status == "live" and name not in round_.answered
        ]
        if round_.is_merging or not missing:
            awaited = f"its merge by {activity.leader}, which needs the store"
        elif late := [name for name in missing if name not in excused]:
            awaited = f"a usable delta of {format_some(late)}"
        else:
            continue
        age = format_age(now_seconds - round_.opened_seconds)
        detail = f"round {number} opened {age} ago and waits for {awaited}"
        yield Problem("round_stalled", detail, round_.opened_seconds)


def _duplicate_ids(activity: RunActivity, now_seconds: float) -> Iterator[Problem]:
    """Names the ids whose live incarnation is replaced again and again, as by a second process."""
    replaced = {
        name: times
        for name, learner in sorted(activity.learners.items())
        if (times := repeated_replacements(learner, now_seconds))
    }
    if replaced:
        parts = [
            f"{name} was replaced {len(times)} times in {format_age(times[-1] - times[0])}, "
            f"last {format_age(now_seconds - times[-1])} ago"
            for name, times in replaced.items()
        ]
        since_seconds = min(times[0] for times in replaced.values())
        yield Problem("duplicate_id", format_some(parts, "; "), since_seconds)


def _quarantines(activity: RunActivity) -> Iterator[Problem]:
    """Names the quarantined learners, the newest first, each with its reason."""
    learners = activity.learners
    names = [name for name, learner in learners.items() if learner.status == "quarantined"]
    if names:
        names.sort(key=lambda name: (learners[name].seen_seconds or 0.0, name), reverse=True)
        detail = format_some([f"{name} ({learners[name].why})" for name in names])
        yield Problem("quarantined", detail, learners[names[-1]].seen_seconds, subject=names[0])


def _refusals(activity: RunActivity, now_seconds: float) -> Iterator[Problem]:
    """Counts the recent refusals by sender and reason."""
    groups = [group for group in recent_refusals(activity, now_seconds) if not _is_chance(group)]
    if groups:
        parts = [f"{group['count']} of {group['sender']} ({group['reason']})" for group in groups]
        since_seconds = min(group["since"] for group in groups)
        detail = f"in the last {format_age(now_seconds - since_seconds)}, {format_some(parts)}"
        yield Problem("refusals", detail, since_seconds)


def _is_chance(group: Mapping[str, Any]) -> bool:
    """Whether these refusals are the few opposed deltas that a healthy learner also sends."""
    return reason_class(group["reason"]) == "direction" and group["count"] < OPPOSED_DELTAS_MIN
