"""Decides when training waits, and what the training thread does meanwhile.

Training waits where steps would only use up the run's tokens: before the first round, while the run
lacks learners, and once the run has trained all its tokens, or the script all its steps. The
learner still answers rounds then: it copies fragments for their deltas, and trains a step if a
round needs one. `learner.waiting` does the waiting.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal

from decodiloco.learner.machine.commands import (
    background_commands,
    fragments_to_copy,
    unanswered_round,
    versions_to_apply,
)
from decodiloco.learner.machine.state import LearnerState

Awaited = Literal["", "other learners", "last merges"]
HoldAction = Literal["wait", "copy", "finish", "train"]


def learners_needed(state: LearnerState) -> int:
    """How many learners must have joined before the first round opens."""
    return max(state.settings.learners_min, state.settings.quorum)


def awaited(state: LearnerState) -> Awaited:
    """What training waits for; empty if it may go on."""
    if not state.is_active or state.final or state.refresh == "heal":
        return ""
    is_done = state.end.tokens is not None and state.run_tokens >= state.end.tokens
    if state.is_idle or state.has_script_steps_left:  # a script ends by its steps
        is_done = state.is_idle
    is_before_first_round = not (state.round or state.closing)
    if is_before_first_round and learners_needed(state) > 1:
        # The first H steps are not wasted, since they make up the first deltas.
        has_period = state.learner_step >= state.settings.inner_steps
        return "other learners" if has_period or is_done else ""
    return "last merges" if is_done else ""


def has_nothing_to_submit(state: LearnerState) -> bool:
    """Whether rounds ask only for fragments in which all of this learner's tokens are merged."""
    asked = [*filter(unanswered_round, state.fragments)]
    return bool(asked) and all(
        fragment.anchor.tokens_trained == state.tokens_trained for fragment in asked
    )


def next_action(state: LearnerState, applied: Collection[int]) -> HoldAction:
    """What the training thread does next: train, wait, copy fragments or apply the last versions.

    `applied` are the fragments that got merged weights since the last step. Those are not copied
    again: on the tape, the copies of a step come before its applied versions.
    """
    if not awaited(state):
        return "train"
    if state.closed:
        if versions_to_apply(state):
            return "finish"
        # Copying no fragment frees the copies, whose memory the final versions need.
        return "copy" if state.copies_held else "wait"
    # Pending uploads must take their copies before new copies replace them.
    if background_commands(state):
        return "wait"
    if any(state.fragments[index].copy is None for index in to_copy(state, applied)):
        return "copy"
    unanswered = [fragment for fragment in state.fragments if unanswered_round(fragment)]
    is_sending = state.making or state.drafts or state.in_flight
    is_fetching = any(fragment.fetching >= 0 for fragment in unanswered)
    # A delta needs a step that is not merged yet, and a round needs deltas.
    needs_step = unanswered and not is_sending and not is_fetching
    return "train" if needs_step else "wait"


def to_copy(state: LearnerState, applied: Collection[int]) -> tuple[int, ...]:
    """The fragments to copy without a further step, except those `applied` since the last one."""
    due = () if state.closed else fragments_to_copy(state)
    return tuple(index for index in due if index not in applied)
