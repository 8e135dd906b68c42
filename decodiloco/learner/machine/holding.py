"""When a learner holds back, because further steps would only spend the run.

That is before the first round, while the run lacks learners, and once it has all its tokens.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal

from decodiloco.learner.machine import turns
from decodiloco.learner.machine.commands import (
    adoptable_versions,
    background_commands,
    fragments_to_copy,
)
from decodiloco.learner.machine.state import LearnerState

Awaited = Literal["", "other learners", "last merges"]
HoldAction = Literal["wait", "copy", "finish", "train"]


def learners_needed(state: LearnerState) -> int:
    """How many must have joined before the first round opens."""
    return max(state.settings.learners_min, state.settings.quorum)


def awaited(state: LearnerState) -> Awaited:
    """What the learner holds back for; empty if it trains."""
    if not state.is_active or state.final or state.refresh == "heal":
        return ""
    has_all_tokens = state.end.tokens is not None and state.run_tokens >= state.end.tokens
    if not (state.round or state.closing) and learners_needed(state) > 1:
        has_period = state.learner_step >= state.settings.inner_steps
        return "other learners" if has_period or has_all_tokens else ""
    return "last merges" if has_all_tokens else ""


def next_action(state: LearnerState, adopted: Collection[int]) -> HoldAction:
    """What the training thread does next. `adopted` are the fragments written since the last step.

    Those are not copied again: on the tape, the copies of a step come before its adoptions.
    """
    if not awaited(state):
        return "train"
    if state.closed:  # the final versions need the memory of the copies
        return "finish" if adoptable_versions(state) else "copy" if state.copies_held else "wait"
    if background_commands(state):
        return "wait"
    if any(state.fragments[index].copy is None for index in to_copy(state, adopted)):
        return "copy"
    unanswered = [each for each in state.fragments if turns.unanswered_round(each)]
    is_sending = state.making or state.drafts or state.in_flight
    # An offer needs a step that is not merged yet, and a round needs offers.
    needs_step = unanswered and not is_sending and all(each.fetching < 0 for each in unanswered)
    return "train" if needs_step else "wait"


def to_copy(state: LearnerState, adopted: Collection[int]) -> tuple[int, ...]:
    """The fragments to copy without a further step."""
    due = () if state.closed else fragments_to_copy(state)
    return tuple(index for index in due if index not in adopted)
