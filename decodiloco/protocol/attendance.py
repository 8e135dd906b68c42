"""How much of the cluster a window holds, which scales the outer step."""

from __future__ import annotations

from collections.abc import Collection

from decodiloco.exact import ordered_sum
from decodiloco.protocol.state import Learner, Round, RunState
from streams.event_parts import ATTENDANCE_MIN

FASTER_MAX = 16  # times the mean of those present; it limits the harm of a wrong step time
EXPECTED_VERSIONS_MAX = 8  # a learner that is further behind hangs, or its offers are refused


def cycle_steps_of(state: RunState, round_: Round) -> int:
    """H; or 0 under the paper's outer step, which treats all windows alike."""
    settings = state.settings_of(round_.number)
    return 0 if settings.outer.method == "nesterov" else settings.inner_steps


def attendance_of(state: RunState, round_: Round, present: Collection[str]) -> float:
    """The tokens per second of these learners, over those of all whose work is still expected."""
    if not present or not cycle_steps_of(state, round_):
        return 1.0
    held = ordered_sum(_tokens_per_second(state.learners[name]) for name in sorted(present))
    missing = ordered_sum(
        min(_tokens_per_second(each), FASTER_MAX * held / len(present))
        for each in state.live_learners
        if each.id not in present
        and round_.version - each.adopted[round_.fragment] <= EXPECTED_VERSIONS_MAX
    )
    return max(ATTENDANCE_MIN, round(held / (held + missing), 3)) if held else 1.0


def _tokens_per_second(learner: Learner) -> float:
    """0 until an incarnation has offered something."""
    seconds = (learner.learner_step - learner.joined_step) * (learner.step_seconds or 0.0)
    return (learner.tokens_trained - learner.joined_tokens) / max(seconds, 1e-9) if seconds else 0.0
