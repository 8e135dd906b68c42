"""Penalty points of a learner's incarnation, computed from merge results.

- A delta that was left out because of its contents adds 4 points, which are one strike.
- A merged delta whose direction was doubted adds 1 point; any other merged delta removes 1.
- With `one_strike_per_stretch`, a stretch of work adds at most 4 points over all its offers.
- With `discounts_stale_deltas`, direction adds none if the delta or most of its window is stale.
- From 8 points on, deltas with a doubtful direction are left out.
- After `gates.strikes` strikes the incarnation is quarantined.
- A new incarnation starts without points.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from decodiloco.merge.gates import DIRECTION, STORE_REASONS
from decodiloco.protocol.pending_offers import PendingOffer
from decodiloco.protocol.state import Learner, RunState
from decodiloco.rules_versions import rules_of
from streams.event_parts import LeftOut
from streams.fast_dataclass import replace

STRIKE_POINTS = 4
DISTRUST_POINTS = 2 * STRIKE_POINTS
PENALTY_POINTS_MAX = 1000
STRETCH_CYCLES_MAX = 8  # times `inner_steps`; ends the stretch of a learner that never drops it


def apply_penalties(
    state: RunState,
    window: Sequence[int],
    merged: Iterable[int],
    doubted: Iterable[int],
    left_out: Iterable[LeftOut],
) -> RunState:
    """Updates the points after a merge of the offers in `window`, which are not settled yet."""
    doubts, left_out = frozenset(doubted), tuple(left_out)
    if not (doubts or left_out or any(each.marks for each in state.learners.values())):
        return state  # the common case: nobody has points
    stale = [position for position in window if state.versions_behind(position)]
    excused = window if 2 * len(stale) > len(window) else stale
    for position in merged:
        if position not in doubts:
            state = _add_points(state, position, -1, "")
        elif position not in excused:
            state = _add_points(state, position, 1, "direction: doubted")
    for each in left_out:
        is_excused = each.reason.startswith(DIRECTION) and each.position in excused
        # A blob that is missing, unreachable or corrupt may be the fault of the store.
        if not (each.reason.startswith(STORE_REASONS) or is_excused):
            state = _add_points(state, each.position, STRIKE_POINTS, each.reason)
    return state


def is_distrusted(state: RunState, offer: PendingOffer) -> bool:
    """Whether this delta is left out if its direction is doubtful."""
    learner = state.learners[offer.learner]
    return learner.incarnation == offer.incarnation and learner.marks >= DISTRUST_POINTS


def is_due_for_quarantine(state: RunState, learner: Learner) -> bool:
    """Whether the incarnation has as many strikes as the run allows."""
    strikes = state.config.gates.strikes
    return strikes > 0 and learner.marks >= STRIKE_POINTS * strikes


def _add_points(state: RunState, position: int, points: int, why: str) -> RunState:
    """Adds points if the offer is from the learner's newest incarnation."""
    offer = state.offers[position]
    learner = state.learners[offer.learner]
    # An offer can outlive its incarnation, and the restarted learner begins without points.
    if learner.incarnation != offer.incarnation or not (points > 0 or learner.marks):
        return state
    if rules_of(state.rules).one_strike_per_stretch and points > 0:
        if _is_new_stretch(learner, offer, state.config.inner_steps):
            marks_max = learner.marks + STRIKE_POINTS
            learner = replace(learner, marked_step=offer.learner_step, marks_max=marks_max)
        points = min(points, learner.marks_max - learner.marks)
    learner = replace(
        learner,
        marks=min(PENALTY_POINTS_MAX, max(0, learner.marks + points)),
        marked_for=why or learner.marked_for,
    )
    return replace(state, learners={**state.learners, learner.id: learner})


def _is_new_stretch(learner: Learner, offer: PendingOffer, inner_steps: int) -> bool:
    """Whether an offer ends `inner_steps` after the last penalized stretch and has none of it."""
    later_steps = offer.learner_step - learner.marked_step
    if not learner.marks_max or later_steps >= STRETCH_CYCLES_MAX * inner_steps:
        return True
    return later_steps >= max(inner_steps, offer.inner_steps)
