"""How fast each learner is, and so which share of a script's batch and data it takes.

Learners report their speed with each delta, and each `RoundOpened` lists the shares that follow.
"""

from __future__ import annotations

from collections.abc import Collection

from decodiloco.exact import ordered_sum
from decodiloco.protocol.state import Learner, RunState
from decodiloco.rules_versions import rules_of
from streams.event_parts import PARTICIPATION_MIN, SHARE_MAX, Shares

FASTER_MAX = 16  # times the mean of those present; it limits the harm of a wrong step time
EXPECTED_VERSIONS_MAX = 8  # a learner that is further behind hangs, or its offers are refused


def shares_of(state: RunState, fragment: int, joining: int | None = None) -> Shares:
    """For the fragment's next round, or a `joining` slot. An unknown speed counts as average."""
    is_scripted = state.config.is_scripted or any(each.work for each in state.learners.values())
    if not (is_scripted and rules_of(state.rules).shares_by_speed):
        return ()
    speeds = {} if joining is None else {joining: 0.0}
    speeds |= {each.slot: each.speed for each in _expected(state, fragment)}
    known = [each for each in speeds.values() if each] or [1.0]
    usual, fastest = ordered_sum(known) / len(known), max(known)
    return tuple(
        max(1, round(SHARE_MAX * ((speeds[slot] or usual) / fastest))) if slot in speeds else 0
        for slot in range(max(speeds, default=-1) + 1)
    )


def stripe_of(shares: Shares, slot: int, learners: int) -> tuple[float, float]:
    """A slot's interval of 0 to 1. Without shares, those of the first `learners` are equal."""
    weights = {each: share for each, share in enumerate(shares) if share}
    weights = weights or dict.fromkeys(range(learners), SHARE_MAX)
    own = weights.setdefault(slot, sum(weights.values()) // len(weights))  # it was taken for lost
    before, total = sum(weights[each] for each in weights if each < slot), sum(weights.values())
    return before / total, (before + own) / total


def participation_of(state: RunState, fragment: int, present: Collection[str]) -> float:
    """The tokens per second of these learners, over those of all whose work is still expected."""
    if not present or not state.config.outer.allows_for_absences:
        return 1.0
    held = ordered_sum(_tokens_per_second(state.learners[name]) for name in sorted(present))
    missing = ordered_sum(
        min(_tokens_per_second(each), FASTER_MAX * held / len(present))
        for each in _expected(state, fragment)
        if each.id not in present
    )
    return max(PARTICIPATION_MIN, round(held / (held + missing), 3)) if held else 1.0


def _expected(state: RunState, fragment: int) -> list[Learner]:
    oldest = state.fragments[fragment].version + 1 - EXPECTED_VERSIONS_MAX
    return [each for each in state.live_learners if each.adopted[fragment] >= oldest]


def _tokens_per_second(learner: Learner) -> float:
    """0 until an incarnation has offered something. One without a `speed` has a constant batch."""
    seconds = (learner.learner_step - learner.joined_step) * (learner.step_seconds or 0.0)
    tokens = learner.tokens_trained - learner.joined_tokens
    return (learner.speed or tokens / max(seconds, 1e-9)) if seconds else 0.0
