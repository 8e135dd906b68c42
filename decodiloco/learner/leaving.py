"""Leaves a run before it ends: stores a checkpoint and sends `LearnerLeft` within a time limit."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from decodiloco.config.times import LEAVE_RECORDED_SECONDS_MAX
from decodiloco.learner.runtime import LearnerRuntime
from decodiloco.learner.state import LearnerState, LeaveReason
from streams.errors import Failure

CHECKPOINT_SHARE = 0.6  # of the limit; the rest is for `LearnerLeft`, should the store hang


@dataclass(frozen=True, slots=True)
class LeaveResult:
    """`is_delivered`: `LearnerLeft` is on the tape, or in the inbox for the next leader."""

    is_delivered: bool
    checkpoint_status: str


def leave_run(
    runtime: LearnerRuntime, reason: LeaveReason, seconds: float, checkpoint: bool = True
) -> LeaveResult:
    """Takes at most `seconds`, even if store or network hang. Call it between two steps."""
    core = runtime.core
    deadline_seconds = runtime.host.monotonic() + seconds

    def is_over() -> bool:
        return core.state.left or bool(core.state.ended_by)

    if checkpoint:
        core.checkpoint()
    else:
        core.give_up_checkpoint()
    core.request_leave(reason)
    runtime.notify()
    is_stored = False
    with suppress(Failure):  # a background failure is logged or raised elsewhere
        is_stored = runtime.wait(lambda: not core.state.checkpointing, CHECKPOINT_SHARE * seconds)
        if not is_stored:
            core.give_up_checkpoint()
            runtime.notify()
        remaining_seconds = deadline_seconds - runtime.host.monotonic()
        runtime.wait(lambda: is_over() or runtime.is_leave_delivered, remaining_seconds)
        remaining_seconds = deadline_seconds - runtime.host.monotonic()
        runtime.wait(is_over, min(LEAVE_RECORDED_SECONDS_MAX, remaining_seconds))
    is_delivered = core.state.left or runtime.is_leave_delivered
    return LeaveResult(is_delivered, _checkpoint_status(core.state, is_stored and checkpoint))


def _checkpoint_status(state: LearnerState, is_stored: bool) -> str:
    if state.joined is not None and state.checkpointed_step == state.joined.learner_step:
        return "it had no inner state to store since it joined"
    newest = state.checkpoints.get(state.learner)
    recorded_step = newest.learner_step if newest is not None else 0
    if not is_stored:
        return f"its inner state of step {state.learner_step} could not be stored"
    if recorded_step == state.checkpointed_step:
        return f"its checkpoint of step {recorded_step} is on the tape"
    return f"its checkpoint of step {state.checkpointed_step} is stored, and not on the tape yet"
