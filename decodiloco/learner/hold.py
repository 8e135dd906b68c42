"""Keeps the training thread waiting while `machine.commands` says so, within limits."""

from __future__ import annotations

from decodiloco.config.times import HOLD_POLL_SECONDS, HOLD_SECONDS
from decodiloco.learner.machine import commands
from decodiloco.learner.runtime import LearnerRuntime


class Hold:
    """A loop regains control at doubling intervals, so a whole night costs it a dozen steps."""

    def __init__(self, runtime: LearnerRuntime) -> None:
        self.is_active = False
        self._runtime, self._core = runtime, runtime.core
        self._since_seconds = 0.0
        self._limit_seconds: float = HOLD_SECONDS
        self._merge = -1
        self._free_steps = 0

    def after_step(self, is_leaving: bool) -> None:
        state, runtime = self._core.state, self._runtime
        self._free_steps = max(0, self._free_steps - 1)
        awaited = "" if is_leaving or self._free_steps else commands.awaited(state)
        if awaited == "other learners" != runtime.waits.held_for:
            runtime.log_info(
                f"waits until {commands.learners_needed(state)} learners have joined, as "
                "run.learners_min or run.quorum demands"
            )
        elif awaited == "last merges" != runtime.waits.held_for:
            runtime.log_info("waits for the last merges: the run has reached its length")
        runtime.waits.held_for, self.is_active = awaited, bool(awaited)
        self._since_seconds = runtime.host.monotonic()

    def wait(self, has_signal: bool) -> None:
        """One look. After a signal the loop gets a period of steps in which to act on it."""
        core, runtime = self._core, self._runtime
        if has_signal:
            self.is_active, self._free_steps = False, core.run.inner_steps + 1
            return
        runtime.wait(lambda: core.hold_action() != "wait", HOLD_POLL_SECONDS)
        self.is_active = core.hold() in ("wait", "copy")
        runtime.notify()
        if self._merge != core.state.step:
            self._merge, self._limit_seconds = core.state.step, HOLD_SECONDS
            self._since_seconds = runtime.host.monotonic()
        elif runtime.host.monotonic() - self._since_seconds > self._limit_seconds:
            self.is_active, self._limit_seconds = False, 2 * self._limit_seconds
