"""Leaves a run before its end: a last checkpoint, then `LearnerLeft`, within a time limit.

The training thread waits here while the network thread does the work. The limit may be a notice of
preemption, so the checkpoint is given up if it would keep `LearnerLeft` from being sent.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from decodiloco.config.times import LEAVE_RECORDED_SECONDS_MAX
from decodiloco.errors import DeviceFailed
from decodiloco.learner.machine import checkpoints
from decodiloco.learner.machine.state import LearnerState, LeaveReason
from decodiloco.learner.runtime import LearnerRuntime
from streams.errors import Failure

# A leaving learner gives its checkpoint this fraction of the time limit. The rest is kept for
# `LearnerLeft`, in case the store hangs.
CHECKPOINT_FRACTION = 0.6


@dataclass(frozen=True, slots=True)
class LeaveResult:
    """How a leave went. `is_delivered`: `LearnerLeft` is on the tape, or in the inbox."""

    is_delivered: bool
    checkpoint_status: str


def leave_run(
    runtime: LearnerRuntime, reason: LeaveReason, seconds: float, checkpoint: bool = True
) -> LeaveResult:
    """Stores a checkpoint and sends `LearnerLeft` before the run ends. Call it between two steps.

    Takes at most `seconds`, even if disk, store or network hang.
    """
    core = runtime.core
    deadline_seconds = runtime.host.monotonic() + seconds

    def is_over() -> bool:
        return core.state.left or bool(core.state.ended_by)

    try:
        if checkpoint:
            core.checkpoint(is_last=True)
    except (RuntimeError, DeviceFailed) as error:  # after a CUDA error every call fails
        runtime.log.warning(f"leaves without a new checkpoint: {error}".splitlines()[0])
        checkpoint = False
    spent_seconds = runtime.host.monotonic() - (deadline_seconds - seconds)
    checkpoint_seconds = CHECKPOINT_FRACTION * seconds - spent_seconds if checkpoint else 0.0
    core.request_leave(reason, checkpoint_seconds=checkpoint_seconds)
    if not checkpoint:
        core.give_up_checkpoint()
    runtime.notify()
    is_stored = False
    with suppress(Failure):  # a background failure is logged or raised elsewhere
        is_stored = runtime.wait(
            lambda: not checkpoints.is_under_way(core.state), CHECKPOINT_FRACTION * seconds
        )
        if not is_stored:
            if core.disk.watch.is_awaited:
                runtime.log.warning(f"leaves without waiting longer for disk {core.disk.url}")
            core.give_up_checkpoint()
            runtime.notify()
        remaining_seconds = deadline_seconds - runtime.host.monotonic()
        runtime.wait(lambda: is_over() or runtime.transport.is_leave_delivered, remaining_seconds)
        remaining_seconds = deadline_seconds - runtime.host.monotonic()
        runtime.wait(is_over, min(LEAVE_RECORDED_SECONDS_MAX, remaining_seconds))
    is_delivered = core.state.left or runtime.transport.is_leave_delivered
    return LeaveResult(is_delivered, _checkpoint_status(core.state, is_stored and checkpoint))


def _checkpoint_status(state: LearnerState, is_stored: bool) -> str:
    """A phrase for logs and errors that says where the learner's last checkpoint is."""
    if state.joined is not None and state.checkpointed_step == state.joined.learner_step:
        return "it had no optimizer state to store since it joined"
    newest = state.checkpoints.get(state.learner)
    recorded_step = newest.learner_step if newest is not None else 0
    written = None if state.disk.has_failed else state.disk.newest
    if written is not None and recorded_step != written.learner_step:  # it is only on the disk
        where = "on the tape" if state.disk.recorded == written else "not on the tape yet"
        return f"its checkpoint of step {written.learner_step} is on its disk, and {where}"
    is_lost_with_disk = state.disk.has_failed and recorded_step != state.checkpointed_step
    if not is_stored or is_lost_with_disk:
        return f"its optimizer state of step {state.learner_step} could not be stored"
    if recorded_step == state.checkpointed_step:
        return f"its checkpoint of step {recorded_step} is on the tape"
    return f"its checkpoint of step {state.checkpointed_step} is stored, and not on the tape yet"
