"""Tells the run that a learner's script hangs. Another thread does that for the training thread."""

from __future__ import annotations

from decodiloco.config.times import LEAVE_RECORDED_SECONDS_MAX
from decodiloco.learner.leaving import leave_run
from decodiloco.learner.runtime import LearnerRuntime


class HangReport:
    """Any thread may call it."""

    def __init__(self, runtime: LearnerRuntime) -> None:
        self._runtime = runtime

    @property
    def has_run_ended(self) -> bool:
        return self._runtime.core.state.closed is not None

    @property
    def has_final_model(self) -> bool:
        """If so, the learner only waits until the tape has its last message."""
        return self._runtime.core.state.final

    def show(self, text: str) -> None:
        """Puts this text into the learner's heartbeats; an empty one ends the report."""
        self._runtime.waits.hang = text

    def leave(self) -> None:
        """Leaves as failed. A checkpoint would need the training thread, and perhaps its GPU."""
        if self._runtime.core.state.is_active:
            leave_run(self._runtime, "failed", LEAVE_RECORDED_SECONDS_MAX, checkpoint=False)
