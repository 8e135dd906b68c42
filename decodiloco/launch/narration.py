"""A run in words for the author of a script: what their learners do, and nothing of the protocol.

The events as `replay show` describes them go to the launcher's log.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from decodiloco.config.time_left import whole_percent
from decodiloco.health.problems import explained
from decodiloco.health.relay import FINAL_EVALUATION
from decodiloco.monitor.status.describe import (
    change_text,
    describe,
    last_step,
    shown_values,
    validation_text,
)
from decodiloco.monitor.status.report import StatusReport, shown_step
from decodiloco.process.units import format_time_left
from streams.events import (
    STALE_REFUSAL,
    DeltaRefused,
    EvaluationReported,
    Event,
    FragmentMerged,
    LearnerJoined,
    LearnerLeft,
    LearnerLost,
    RunClosing,
    SettingsChanged,
    SyncerTookOver,
)
from streams.sanitize import sanitize

STAND_IN = "failed before its first join"  # the fingerprint of a join that the launcher has sent
RECENT_FRACTION = 0.9  # of the script's steps, that an evaluated merge has if it is not behind

_DEPARTURES = {"asked": "stopped", "preempted": "was preempted"}
_WAITS = {
    "other learners": "waiting for the others to join",
    "last merges": "done",
    FINAL_EVALUATION: "evaluating or saving the final model",
}


def event_text(event: Event, is_reward: bool = False, run_step: int = 0) -> str:
    """An event as a line for the script's author; empty if they need not know of it.

    `run_step` is the furthest step of any script, or 0 if that is unknown.
    """
    described = describe(event)
    match event:
        case LearnerJoined(fingerprint=fingerprint) if fingerprint == STAND_IN:
            # The launcher has sent this join, for a learner that failed before its own.
            return ""
        case LearnerJoined():
            return _join_text(event, run_step)
        case LearnerLeft(learner=learner, reason=reason):
            return f"learner {learner} {_DEPARTURES.get(reason, reason)} {_end_text(event)}"
        case LearnerLost(learner=learner, reason="silent"):
            seconds = f"{event.silent_seconds:.0f} s"
            return f"learner {learner} was silent for {seconds}; merges no longer wait for it"
        case EvaluationReported(loss=loss):
            text = validation_text(loss, is_reward)
            return f"{text} {event.place}, from learner {event.speaker}"
        case DeltaRefused(reason=reason) if reason.startswith(STALE_REFUSAL):
            return ""  # usual after an evaluation; the diagnosis reports it if it repeats
        case DeltaRefused(learner=learner) if described.level == "alarm":
            return f"an update of learner {learner} was skipped: {sanitize(event.reason)}"
        case FragmentMerged():
            return ""  # the diagnosis reports excluded updates, and names their learner
        case SettingsChanged():
            return _change_text(event)
        case SyncerTookOver(syncer=syncer, fence=fence):
            # The fence counts the run's leaders, and the first one is no news.
            return f"{syncer} has taken over the merging" if fence > 1 else ""
        case RunClosing():
            return "the run is ending; merging the last updates"
    return str(described) if described.level == "alarm" else ""


def status_line(report: StatusReport, is_reward: bool = False) -> str:
    """One line with the run's progress, its validation loss, and each learner's step and state.

    It names no tokens, since a script may train on other data, such as images.
    """
    parts = [done_text(report["progress"], report["step"], report["seconds_left"])]
    loss = report["loss_last"]
    if loss is not None:
        parts.append(validation_text(loss, is_reward, digits=3))
    for learner in report["learners"]:
        state = _state_text(learner, report["awaited"])
        parts.append(learner_text(learner["learner"], shown_step(learner) or 0, state))
    if not report["learners"]:
        parts.append("no learner has joined yet")
    # The fence counts the syncers that have led the run.
    has_led = report["fence"] and not report["is_starting"]
    if has_led and not report["leader"]:
        parts.append("no syncer is merging; learners keep training")
    return " | ".join(parts)


def lag_text(evaluation: EvaluationReported, run_step: int, run_tokens: int) -> str:
    """Explains that an evaluation saw a merged model that was behind; empty if it was not.

    The evaluated model had `evaluation.tokens`. The ratio of `run_step` to `run_tokens` turns those
    into a step of the script, which is compared with the step at which it evaluated.
    """
    if not (evaluation.global_step and run_step and run_tokens):
        return ""
    merged_step = evaluation.tokens * run_step / run_tokens
    if merged_step >= RECENT_FRACTION * evaluation.global_step:
        return ""
    return (
        f"the validation at step {evaluation.global_step} measured the merged model, which still "
        "lacked the learners' newest steps. So early results can be worse than those of the script "
        "alone; the final model catches up"
    )


def warning_text(problem: Mapping[str, Any]) -> str:
    """A problem of a status report, with what to do about it."""
    return f"WARNING: {problem['text']}. To do: {problem['advice']}"


def done_text(progress: float | None, merges: int, seconds_left: float | None) -> str:
    """The start of a status line. A run without an end has no `progress`."""
    done = f"merge {merges}" if progress is None else f"{whole_percent(progress)} % done"
    return done + format_time_left(seconds_left) if merges else done


def learner_text(learner: str, step: int, state: str) -> str:
    """A learner's part of a status line."""
    text = f"{learner}: step {step}"
    return text if state == "training" else f"{text}, {state}"


def wait_text(awaited: str) -> str:
    """The state of a learner whose heartbeats say that it waits for this."""
    return _WAITS.get(awaited, f"waiting for the {awaited}")


def _state_text(learner: StatusReport, awaited: list[str]) -> str:
    """What a learner does, in words. `awaited` are the learners that have yet to join."""
    state = learner["state"]
    waiting = learner["waiting"]
    if state in ("training", "waiting") and learner["evaluating"]:
        return "evaluating"
    if state == "waiting":
        if waiting == "other learners" and awaited:
            return f"waiting for {', '.join(awaited)} to join"
        return wait_text(waiting)
    return "no progress" if state == "hung" else str(state)


def _join_text(join: LearnerJoined, run_step: int) -> str:
    """Says that a learner has joined or resumed, and for a late one how far the run is.

    A join does not tell the script's step: the learner chooses it afterwards, near the run's.
    """
    text = f"learner {join.learner} {'resumed' if join.learner_step else 'joined'}"
    has_fresh_optimizer = join.moments.source == "zero"  # no Adam moments were restored
    if join.learner_step and has_fresh_optimizer:
        text += " with a fresh optimizer state"
    is_late = join.learner_step or join.run_tokens
    return f"{text}; the run is at step {run_step}" if is_late and run_step else text


def _end_text(departure: LearnerLeft) -> str:
    """Says at which step a learner has left.

    The tape of an older release has only a learner's own count.
    """
    if departure.global_step:
        return f"at step {departure.global_step}"
    return f"after {last_step(departure)} steps"


def _change_text(change: SettingsChanged) -> str:
    """Says which settings an operator has changed, or the syncer for the bandwidth.

    The syncer sees how long updates take, but not whether network or CPU is the cause.
    """
    is_by_operator = bool(change.said)  # a sequence number, which the syncer's own events lack
    if is_by_operator:
        return f"changed: {change_text(shown_values(change), change.speaker, change.reason)}"
    values = explained(change_text(shown_values(change), "", ""))
    if change.reason.startswith("the lines have room"):  # stored words for spare bandwidth
        return f"updates arrive in time again, so the run now has {values}"
    return f"updates arrive late (slow network or busy CPU), so the run sends less: {values}"
