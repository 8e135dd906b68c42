"""A run in words for the author of a script: what their learners do, and nothing of the protocol.

The events as `replay show` describes them go to the launcher's log.
"""

from __future__ import annotations

from decodiloco.health.problems import explained, format_time_left
from decodiloco.health.relay import FINAL_EVALUATION
from decodiloco.monitor.status.describe import change_text, describe, shown_values, validation_text
from decodiloco.monitor.status.report import StatusReport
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

_DEPARTURES = {"asked": "stopped", "preempted": "was preempted"}
_WAITS = {
    "other learners": "waiting for the others to join",
    "last merges": "done",
    FINAL_EVALUATION: "evaluating or saving the final model",
}


def event_text(event: Event, is_reward: bool = False) -> str:
    """Empty for an event that the author need not know of."""
    described = describe(event)
    match event:
        case LearnerJoined(fingerprint=fingerprint) if fingerprint == STAND_IN:
            return ""
        case LearnerJoined(learner=learner, learner_step=0):
            return f"learner {learner} joined"
        case LearnerJoined(learner=learner, learner_step=step):
            fresh = ", with a fresh optimizer state" if event.moments.source == "zero" else ""
            return f"learner {learner} resumed at step {step}{fresh}"
        case LearnerLeft(learner=learner, reason=reason):
            steps = event.learner_step - event.idle_steps
            return f"learner {learner} {_DEPARTURES.get(reason, reason)} after {steps} steps"
        case LearnerLost(learner=learner, reason="silent"):
            seconds = f"{event.silent_seconds:.0f} s"
            return f"learner {learner} was silent for {seconds}; merges no longer wait for it"
        case EvaluationReported(loss=loss):
            text = validation_text(loss, is_reward)
            return f"{text} at merge {event.step}, from learner {event.speaker}"
        case DeltaRefused(reason=reason) if reason.startswith(STALE_REFUSAL):
            return ""  # usual after an evaluation; the diagnosis reports it if it repeats
        case DeltaRefused(learner=learner) if described.level == "alarm":
            return f"an update of learner {learner} was skipped: {sanitize(event.reason)}"
        case FragmentMerged():
            return ""  # the diagnosis reports excluded updates, and names their learner
        case SettingsChanged():
            return _change_text(event)
        case SyncerTookOver(syncer=syncer, fence=fence):
            return f"{syncer} has taken over the merging" if fence > 1 else ""
        case RunClosing():
            return "the run is ending; merging the last updates"
    return str(described) if described.level == "alarm" else ""


def status_line(report: StatusReport, is_reward: bool = False) -> str:
    """Progress, validation loss and each learner's step. Tokens may be images, so none is named."""
    ends = (report["tokens"], report["end_tokens"]), (report["step"], report["end_steps"])
    done = max((min(100, 100 * at // end) for at, end in ends if end), default=None)
    if report["phase"] == "closed":  # an end in tokens is an estimate, which a run may just miss
        done = 100
    parts = [f"merge {report['step']}" if done is None else f"{done} % done"]
    parts[0] += format_time_left(report["seconds_left"]) if report["step"] else ""
    if (loss := report["loss_last"]) is not None:
        parts.append(validation_text(loss, is_reward, digits=3))
    parts += [_learner_text(each, report["awaited"]) for each in report["learners"]]
    if not report["learners"]:
        parts.append("no learner has joined yet")
    if report["fence"] and not (report["leader"] or report["is_starting"]):
        parts.append("no syncer is merging; learners keep training")
    return " | ".join(parts)


def _learner_text(learner: StatusReport, awaited: list[str]) -> str:
    state, waiting = learner["state"], learner["waiting"]
    if state in ("training", "waiting") and learner["evaluating"]:
        state = "evaluating"
    elif state == "hung":
        state = "no progress"
    elif state == "waiting" and waiting == "other learners" and awaited:
        state = f"waiting for {', '.join(awaited)} to join"
    elif state == "waiting":
        state = _WAITS.get(waiting, f"waiting for the {waiting}")
    text = f"{learner['learner']}: step {learner['step']}"
    return text if state == "training" else f"{text}, {state}"


def _change_text(change: SettingsChanged) -> str:
    """The syncer sees how long updates take, but not whether network or CPU is the cause."""
    if change.said:
        return f"changed: {change_text(shown_values(change), change.speaker, change.reason)}"
    values = explained(change_text(shown_values(change), "", ""))
    if change.reason.startswith("the lines have room"):  # a stored text, which never changes
        return f"updates arrive in time again, so the run now has {values}"
    return f"updates arrive late (slow network or busy CPU), so the run sends less: {values}"
