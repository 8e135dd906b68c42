"""Gives learners penalty points for bad deltas, and decides when one is quarantined.

`apply_penalties` updates the points of a learner's incarnation (`Learner.marks`) after each merge:

- A delta that was left out because of its contents adds 4 points, which are one strike.
- A merged delta whose direction was suspect adds 1 point; any other merged delta removes 1.
- With `one_strike_per_stretch`, the deltas of the same H steps add at most 4 points together.
- With `discounts_stale_deltas`, direction adds none if the delta or most of its window is stale.
- From 8 points on, deltas with a suspect direction are left out.
- After `gates.strikes` strikes the incarnation is quarantined.
- A new incarnation starts without points.
"""

from __future__ import annotations

from collections.abc import Iterable

from decodiloco.merge.gates import DIRECTION, STORE_REASONS
from decodiloco.protocol.state import Learner, PendingDelta, Round, RunState
from decodiloco.rules_versions import rules_of
from streams.event_parts import LeftOut
from streams.value import replace

# A strike weighs four suspect deltas, since a healthy learner also has a suspect one now and then.
STRIKE_POINTS = 4
# This lies above the 5 points that healthy learners reached (docs/explanation/gates.md), and below
# the default quarantine at 12.
DISTRUST_POINTS = 2 * STRIKE_POINTS
# With `gates.strikes = 0` nobody is quarantined, and the points would grow without a limit.
PENALTY_POINTS_MAX = 1000
# Bad steps can earn another strike after this many times H steps. Otherwise a learner that carries
# its bad steps along forever would get only one strike.
STRETCH_CYCLES_MAX = 8


def apply_penalties(
    state: RunState,
    round_: Round,
    merged: Iterable[int],
    suspect: Iterable[int],
    left_out: Iterable[LeftOut],
) -> RunState:
    """Updates the points after a merge of the round's deltas, which are not settled yet.

    `merged` and `suspect` are positions; a suspect delta was merged despite its direction.
    """
    suspects = frozenset(suspect)
    left_out = tuple(left_out)
    has_bad_deltas = bool(suspects or left_out)
    if not has_bad_deltas and not any(learner.marks for learner in state.learners.values()):
        return state  # the common case: nobody has points
    stale = [position for position in round_.offers if state.versions_behind(position)]
    # Healthy deltas from older versions and from the newest can oppose each other. So a stale one
    # earns no points for its direction, and neither does a fresh one that a stale majority
    # outvotes.
    is_mostly_stale = 2 * len(stale) > len(round_.offers)
    excused = round_.offers if is_mostly_stale else stale
    for position in merged:
        if position not in suspects:
            state = _add_points(state, position, -1, "")
        elif position not in excused:
            state = _add_points(state, position, 1, "direction: doubted")
    for excluded in left_out:
        is_excused = excluded.reason.startswith(DIRECTION) and excluded.position in excused
        # A blob that is missing, unreachable or corrupt may be the fault of the store.
        if not (excluded.reason.startswith(STORE_REASONS) or is_excused):
            state = _add_points(state, excluded.position, STRIKE_POINTS, excluded.reason)
    return state


def points_of(state: RunState, delta: PendingDelta) -> int:
    """The penalty points of the delta's incarnation; 0 if a newer one has replaced it."""
    learner = state.learners[delta.learner]
    return learner.marks if learner.incarnation == delta.incarnation else 0


def is_due_for_quarantine(state: RunState, learner: Learner) -> bool:
    """Whether the incarnation has as many strikes as the run allows."""
    strikes = state.config.gates.strikes
    return strikes > 0 and learner.marks >= STRIKE_POINTS * strikes


def _add_points(state: RunState, position: int, points: int, why: str) -> RunState:
    """Adds `points`, which may be negative, to the incarnation of the delta at `position`."""
    delta = state.offers[position]
    learner = state.learners[delta.learner]
    # A delta can outlive its incarnation, and the restarted learner begins without points.
    if learner.incarnation != delta.incarnation:
        return state
    if points <= 0 and not learner.marks:  # there is nothing to remove
        return state
    # One bad step is in the delta of every fragment, and would otherwise earn a strike for each.
    if rules_of(state.rules).one_strike_per_stretch and points > 0:
        if _is_new_stretch(learner, delta, state.config.inner_steps):
            marks_max = learner.marks + STRIKE_POINTS
            learner = replace(learner, marked_step=delta.learner_step, marks_max=marks_max)
        points = min(points, learner.marks_max - learner.marks)
    learner = replace(
        learner,
        marks=min(PENALTY_POINTS_MAX, max(0, learner.marks + points)),
        marked_for=why or learner.marked_for,
    )
    return state.with_learner(learner)


def _is_new_stretch(learner: Learner, delta: PendingDelta, inner_steps: int) -> bool:
    """Whether a delta begins a new stretch of work, which may earn another strike.

    The same stretch of about H (`inner_steps`) steps appears in one delta of every fragment. A
    delta begins a new one if it ends H steps after the last penalized stretch and has none of it.
    """
    later_steps = delta.learner_step - learner.marked_step
    is_first = not learner.marks_max
    if is_first or later_steps >= STRETCH_CYCLES_MAX * inner_steps:
        return True
    return later_steps >= max(inner_steps, delta.inner_steps)
