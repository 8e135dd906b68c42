"""Decides whether the window of a round may close. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from decodiloco.syncer.rounds import offers_for_round
from decodiloco.syncer.state import Round, RunState


@dataclass(frozen=True, slots=True)
class WindowDecision:
    """`wait` for the quorum, `close` now, or close `later` when the grace window ends.

    `quorum_at` is the position of the K-th learner's offer, or 0 below the quorum. `missed` are
    live learners without an offer.
    """

    action: str
    reason: str
    quorum_at: int
    missed: tuple[str, ...]


def decide_window(state: RunState, round_: Round) -> WindowDecision:
    """Counts the offers made for this round; late offers for earlier rounds do not count."""
    found = offers_for_round(state, round_)
    positions = sorted(offer.position for offer in found)
    answered = {offer.learner for offer in found}
    missed = tuple(learner.id for learner in state.live_learners if learner.id not in answered)
    needed = state.config.quorum
    if len(positions) < needed:
        return WindowDecision("wait", f"{len(positions)} of {needed} answered", 0, missed)
    quorum_at = positions[needed - 1]
    if not missed:
        return WindowDecision("close", "all answered", quorum_at, missed)
    return WindowDecision("later", "grace ended", quorum_at, missed)
