"""What the dashboard shows of one position and of one round, as plain values."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from decodiloco.config.time_left import whole_percent
from decodiloco.health.merged_share import SHARE_KEYS
from decodiloco.monitor.rounds import OfferRecord, RoundRecord
from decodiloco.monitor.status.report import StatusReport, shown_step, status_report
from decodiloco.monitor.status.run_view import RunView
from decodiloco.protocol.snapshot import state_digest
from decodiloco.protocol.state import Learner
from decodiloco.store.run.opening import Opening
from streams.heartbeats import Heartbeat
from streams.sanitize import sanitize

if TYPE_CHECKING:
    from replay.tables.norms import ContributionNorm

Plain = dict[str, Any]

_STATUS_KEYS = (
    *("position", "phase", "step", "end_steps", "tokens", "versions", "leader", "quorum"),
    *("tokens_per_second", "goodput", "share_merged", "loss_first", "loss_last", "disk"),
    *("end_tokens", "seconds_left", "lr", "global_step", "loss_global_step"),
)
_SETTINGS_KEYS = ("inner_steps", "delta_codec", "fragment_codec")
_INCIDENT_KEYS = ("clean_step", "problem", "text", "skip_data_until")
_PROBLEM_KEYS = ("kind", "severity", "text", "advice")
_LEARNER_KEYS = ("learner", "state", "incarnation", "tokens", "loss", "lag_versions")


def recorded_status(view: RunView) -> StatusReport:
    """The run's status at a past position, from the tape alone.

    Heartbeats are not recorded, so they are made up for the leader and for each learner that the
    tape has as live.
    """
    state = view.state
    heard = [
        Heartbeat("learner", learner.id, _recorded_rate(learner)) for learner in state.live_learners
    ]
    if state.leader:
        heard.append(Heartbeat("syncer", state.leader, {"leading": 1}))
    heartbeats = {f"{heartbeat.role}/{heartbeat.sender}": heartbeat for heartbeat in heard}
    return {**status_report(view, heartbeats, view.time_seconds), "tokens_per_second": None}


def plain_moment(view: RunView, status: StatusReport) -> Plain:
    """The run's status at one tape position, as the JSON values that the dashboard shows."""
    return {
        **{key: rounded(status[key]) for key in _STATUS_KEYS},
        "percent": None if status["progress"] is None else whole_percent(status["progress"]),
        "settings": [status["settings"][key] for key in _SETTINGS_KEYS],
        "incidents": [_only(incident, _INCIDENT_KEYS) for incident in status["incidents"]],
        "time": round(view.time_seconds, 1),
        "digest": state_digest(view.state).hex(),
        "problems": [_only(problem, _PROBLEM_KEYS) for problem in status["problems"]],
        "learners": [_plain_learner(view, learner) for learner in status["learners"]],
    }


def _only(fields: Mapping[str, Any], keys: tuple[str, ...]) -> Plain:
    return {key: fields[key] for key in keys}


def _plain_learner(view: RunView, learner: StatusReport) -> Plain:
    """A learner's row of the dashboard, from its entry in the status."""
    traffic = learner["traffic"]
    return {
        **{key: rounded(learner[key]) for key in _LEARNER_KEYS},
        **{key: rounded(learner[key], 3) for key in SHARE_KEYS if learner[key] is not None},
        "share_merged": _rounded_down(learner["share_merged"]),
        "step": shown_step(learner),
        "why": _why(view, learner),
        "traffic": _plain_traffic(traffic) if traffic else traffic,
    }


def plain_model(opening: Opening) -> Plain:
    """The model's name, which is empty in older runs, and the number of trained parameters."""
    return {
        "name": sanitize(opening.run.model.source or opening.model_name),
        "parameters": sum(tensor.elements for tensor in opening.layout.tensors),
        "is_adapter": bool(opening.adapter),
        "unit": opening.run.work_unit,
    }


def plain_round(record: RoundRecord, norms: Mapping[int, ContributionNorm], note: str) -> Plain:
    """A merged round and its deltas as JSON values. `note` says why `norms` is empty, if so."""
    assert record.merged is not None
    merge = record.merged.event
    weights = record.weights()
    seconds = record.quorum_seconds, record.grace_seconds, merge.merge_seconds
    # The deltas that were not merged come first.
    offers = sorted(record.offers, key=lambda offer: (offer.fate == "merged", offer.event.learner))
    return {
        "round": record.round,
        "fragment": record.fragment,
        "version": record.version,
        "seconds": [rounded(phase, 3) for phase in seconds],
        "closed_for": [sanitize(attempt.closed.event.reason) for attempt in record.attempts],
        "norm": rounded(merge.outer_gradient_norm, 3),
        "note": sanitize(note),
        "offers": [
            _plain_offer(offer, weights.get(offer.position), norms.get(offer.position))
            for offer in offers
        ],
    }


def _plain_offer(offer: OfferRecord, weight: float | None, norm: ContributionNorm | None) -> Plain:
    """A submitted delta's row in the table of a round. `doubted` marks a suspect one."""
    return {
        "learner": offer.event.learner,
        "fate": offer.fate,
        "reason": sanitize(offer.reason),
        "doubted": offer.doubted,
        "clipped": norm.clipped_tensors if norm else 0,
        "tokens": offer.event.tokens,
        "weight": rounded(weight, 3),
        "norm": rounded(norm.norm, 3) if norm else None,
    }


def rounded(value: Any, digits: int = 4) -> Any:
    """A float with the significant digits that the dashboard shows; any other value as it is."""
    return float(f"{value:.{digits}g}") if isinstance(value, float) else value


def _rounded_down(fraction: float | None) -> float | None:
    """A fraction with three decimals, rounded down so that only all shows as 100 %."""
    return None if fraction is None else math.floor(1000 * fraction) / 1000


def _recorded_rate(learner: Learner) -> Plain:
    """What a heartbeat would say; the time to `end.tokens` follows from it."""
    seconds = learner.learner_step * (learner.step_seconds or 0.0)
    return {"tokens_per_second": learner.tokens_trained / seconds if seconds else 0.0}


def _plain_traffic(traffic: StatusReport) -> Plain:
    """The traffic with only the digits that are shown, which leaves a report more moments."""
    return {key: rounded(float(value), 3) if value else value for key, value in traffic.items()}


def _why(view: RunView, learner: StatusReport) -> str:
    """The text beside a learner's state on the dashboard: why it does not train, or slowly."""
    match learner["state"]:
        case "left":
            return view.departures[learner["learner"]].reason
        case "training" | "waiting" if learner["evaluating"]:
            return "evaluating"
        case "waiting":
            return f"for the {learner['waiting']}"
        case "training" if learner["slow_transfer"]:
            return f"slow: {learner['slow_transfer']}"
        case "lost" | "silent":
            return "no heartbeat"
        case _:
            return sanitize(learner["quarantined_for"] or "")
