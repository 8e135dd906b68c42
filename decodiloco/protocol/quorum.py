"""Decides which quorum is in effect, and whether the window of a round may close."""

from __future__ import annotations

from decodiloco.protocol.pace import awaited_learners
from decodiloco.protocol.rounds import deltas_for_round
from decodiloco.protocol.state import Learner, Round, RunState
from decodiloco.rules_versions import rules_of
from streams.events import QuorumChanged
from streams.value import Value, replace

AWAITED_ANSWERED = "all awaited answered"


class WindowDecision(Value):
    """`wait` for the quorum, `close` now, or close `later` when the grace window ends.

    `quorum_at` is the position of the K-th learner's delta, or 0 below the quorum. `missed` are
    live learners without a delta.
    """

    action: str
    reason: str
    quorum_at: int
    missed: tuple[str, ...]


def decide_window(state: RunState, round_: Round) -> WindowDecision:
    """Counts the deltas made for this round; late deltas for earlier rounds do not count."""
    deltas = deltas_for_round(state, round_)
    positions = sorted(delta.position for delta in deltas)
    answered = {delta.learner for delta in deltas}
    missed = tuple(learner.id for learner in state.live_learners if learner.id not in answered)
    needed = state.quorum
    if len(positions) < needed:
        return WindowDecision("wait", f"{len(positions)} of {needed} answered", 0, missed)
    quorum_at = positions[needed - 1]
    # The grace window is for learners that have not answered; here there are none.
    if not missed:
        return WindowDecision("close", "all answered", quorum_at, missed)
    if all(learner.id in answered for learner in awaited_learners(state)):
        return WindowDecision("close", AWAITED_ANSWERED, quorum_at, missed)
    return WindowDecision("later", "grace ended", quorum_at, missed)


def wanted_quorum(state: RunState) -> int:
    """The quorum that should be in effect.

    It falls to the number of live learners, by at most one per quarantined learner. It rises with
    the live learners that have had a delta merged: a broken machine that is restarted again and
    again must not stop the run each time.
    """
    configured = state.config.quorum
    if not rules_of(state.rules).quorum_follows_quarantines or configured == 1:
        return configured
    quarantined = sum(learner.status == "quarantined" for learner in state.learners.values())
    # Learners that were only lost or have left never lower the quorum: the run waits for them.
    if not (quarantined or state.lowered_quorum):
        return configured
    live = state.live_learners
    # With no live learner the quorum stays, since a merge needs at least one delta.
    if 0 < len(live) < state.quorum:
        return min(state.quorum, max(len(live), configured - quarantined))
    return max(state.quorum, min(configured, sum(map(_has_contributed, live))))


def on_quorum_changed(state: RunState, event: QuorumChanged) -> RunState:
    """Sets the quorum of the windows that close from now on."""
    return replace(state, lowered_quorum=event.quorum if event.quorum < state.config.quorum else 0)


def _has_contributed(learner: Learner) -> bool:
    """Whether this incarnation had a delta merged; accounts also cover the earlier ones."""
    return any(account.merged_step > learner.joined_step for account in learner.accounts)
