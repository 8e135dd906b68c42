"""Summarizes a syncer's state as labelled lines, so that two states can be compared. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from decodiloco.status.describe import format_count
from decodiloco.syncer.snapshot import state_digest
from decodiloco.syncer.state import Learner, Round, RunState

DIGITS = 16

StateSummary = Mapping[str, str]


def summarize_state(state: RunState) -> StateSummary:
    """One line each for the run, its versions, its digest, every round and every learner."""
    lines = {
        "run": (
            f"step {state.step}, {format_count(state.tokens)} tokens trained, fence {state.fence}"
            + (f", led by {state.leader}" if state.leader else "")
            + _format_closing(state)
        ),
        "versions": " ".join(map(str, state.versions)),
        "state digest": state_digest(state).hex()[:DIGITS],
    }
    for number in sorted(state.rounds):
        lines[f"r{number}"] = _format_round(state, state.rounds[number])
    for name in sorted(state.learners):
        lines[learner_key(name, lines)] = _format_learner(state.learners[name])
    return lines


def learner_key(learner: str, lines: StateSummary) -> str:
    """The label of a learner's line: its id, prefixed if another line has that label."""
    return f"learner {learner}" if learner in lines else learner


def _format_closing(state: RunState) -> str:
    if state.closed is not None:
        return f", closed: {state.closed.reason}"
    return f", closing: {state.closing}" if state.closing else ""


def _format_round(state: RunState, round_: Round) -> str:
    if round_.is_open:
        offers = [(each.position, each.learner) for each in state.waiting_offers(round_.fragment)]
        status = f"open since {round_.since}, in: "
    else:
        offers = [
            (position, state.offers[position].learner)
            for position in round_.offers
            if position in state.offers
        ]
        status = f"closed at {round_.closed_at} with "
    who = " ".join(f"{learner} @{position}" for position, learner in offers)
    return f"f{round_.fragment} for v{round_.version} {status}{who or 'nobody'}"


def _format_learner(learner: Learner) -> str:
    return (
        f"{learner.status}, incarnation {learner.incarnation}, message {learner.said}, "
        f"step {learner.learner_step}, {format_count(learner.tokens_trained)} tokens, "
        f"holds v{' '.join(map(str, learner.adopted))}"
    )
