"""The two waits of the training thread: a `Hold` between two steps, and `Idle` after the last.

`machine.holds` decides when to wait and what to do meanwhile. These classes do the waiting, one
poll interval per call; the session calls again while `is_active`.
"""

from __future__ import annotations

import math

from decodiloco.learner.machine import holds
from decodiloco.learner.runtime import LearnerRuntime
from decodiloco.rules_versions import rules_of
from streams.event_parts import STOPPED_SPEED

# For a merge, while a learner pauses training; doubled each time that none comes; then: it trains
# one step.
HOLD_SECONDS = 10.0
HOLD_POLL_SECONDS = 0.5  # for the same, between checks of signals and ranks; then: another check
IDLE_STEP_SECONDS = 0.02  # between two idle steps of a learner; then: the next one
# For its last work to be merged, if a script stops but cannot end the run; then: it goes on.
PARTING_SECONDS_MAX = 60.0
EMPTY_DELTA_SECONDS = 30.0  # for another learner to answer a round; then: an idle one does
# For any other learner to train, after a script has stopped early; then: that script goes on.
DESERTED_SECONDS = 600.0
PARTING_CYCLES = 2  # a host that stops at the same step does so within this many


class Hold:
    """Pauses training while further steps would be wasted.

    If no merge comes, the loop gets one step at doubling intervals. So it never hangs for good, and
    a whole night of waiting costs only a dozen steps.
    """

    def __init__(self, runtime: LearnerRuntime) -> None:
        self.is_active = False
        self._runtime = runtime
        self._core = runtime.core
        self._since_seconds = 0.0  # when the wait began, or its last merge came
        self._limit_seconds: float = HOLD_SECONDS  # from then until one step is let through
        self._merge = -1  # the newest merge when the limit was last reset
        self._free_steps = 0  # that are not held, after a signal

    def after_step(self, is_leaving: bool) -> None:
        """Decides whether training waits after this step, and logs the start of a wait."""
        state = self._core.state
        runtime = self._runtime
        self._free_steps = max(0, self._free_steps - 1)
        awaited = "" if is_leaving or self._free_steps else holds.awaited(state)
        is_new_wait = awaited != runtime.waits.held_for
        if is_new_wait and awaited == "other learners":
            runtime.log.info(
                f"waits until {holds.learners_needed(state)} learners have joined, as "
                "run.learners_min or run.quorum demands",
                about="protocol",
            )
        elif is_new_wait and awaited == "last merges":
            runtime.log.info(
                "waits for the last merges: the run has reached its length", about="protocol"
            )
        runtime.waits.held_for = awaited
        self.is_active = bool(awaited)
        self._since_seconds = runtime.host.monotonic()

    def wait(self, has_signal: bool) -> None:
        """Waits for one poll interval. After a signal, the loop gets H steps to act on it."""
        core = self._core
        runtime = self._runtime
        if has_signal:
            self.is_active = False
            self._free_steps = core.run.inner_steps + 1
            return
        runtime.wait(lambda: core.hold_action() != "wait", HOLD_POLL_SECONDS)
        self.is_active = core.hold() in ("wait", "copy")
        runtime.notify()
        if self._merge != core.state.step:
            self._merge = core.state.step
            self._limit_seconds = HOLD_SECONDS
            self._since_seconds = runtime.host.monotonic()
        elif runtime.host.monotonic() - self._since_seconds > self._limit_seconds:
            self.is_active = False  # lets one step through
            self._limit_seconds *= 2


class Idle:
    """Answers rounds without training, until the model is the final one.

    Fragments are copied and merged weights applied only between two steps, so it counts steps that
    change no weight. If all its work is merged and a round needs this learner, that gets an empty
    delta. A delta needs a weight, so such a step counts one token.

    A learner that `is_parting` does not wait for a run that goes on without it.
    """

    def __init__(
        self, runtime: LearnerRuntime, is_parting: bool, step_tokens: int, lr_fraction: float
    ) -> None:
        self.is_active = True
        self._runtime = runtime
        self._core = runtime.core
        self._lr_fraction = lr_fraction  # of the last real step, for the outer cooldown
        state = self._core.state
        # The syncer of a run of 0.4 does not hear that a script has ended, and waits for tokens.
        is_heard = rules_of(state.rules).shares_by_speed
        self._tokens = 1 if is_heard else max(1, step_tokens)  # that an empty delta counts
        # Whether it gives an empty delta at once to any round that asks.
        self._answers_all = is_parting or not is_heard
        self._is_parting = is_parting
        self._first_merge = state.step  # the newest merge when it became idle
        # When it became idle, and when another learner was last seen to train.
        self._began_seconds = self._trained_seconds = runtime.host.monotonic()
        self._others_tokens = state.others.reported  # at `_trained_seconds`
        self._empty_seconds = -math.inf  # when it last made an empty delta
        runtime.log.info(
            "waits for the last merges: the script has made its last step", about="protocol"
        )

    def wait(self) -> None:
        """Waits for one poll interval, and copies, applies or makes an idle step if that is due."""
        core = self._core
        runtime = self._runtime
        if core.state.final:
            return
        runtime.waits.held_for = holds.awaited(core.state)
        if runtime.wait(self._has_action, HOLD_POLL_SECONDS) and core.hold() == "train":
            self.step()
        runtime.notify()
        if not core.state.closing and self._has_waited_enough():
            self.is_active = False
            runtime.waits.held_for = ""

    def _has_action(self) -> bool:
        """Whether there is something to do now. An empty delta counts only if it is needed.

        Empty deltas in every round would soon make a learner that pauses count as hung.
        """
        action = self._core.hold_action()
        state = self._core.state
        needs_empty_delta = (
            action == "train" and not state.refresh and holds.has_nothing_to_submit(state)
        )
        if not needs_empty_delta:
            return action != "wait"
        is_due = self._runtime.host.monotonic() - self._empty_seconds > EMPTY_DELTA_SECONDS
        is_needed_at_once = self._answers_all or state.closing or state.settings.quorum > 1
        return is_due or is_needed_at_once

    def _has_waited_enough(self) -> bool:
        """Whether to let the script go on without the final model.

        A parting learner goes once its last work has had time to be merged. One that has stopped
        early goes when no other learner has trained for long.
        """
        state = self._core.state
        now_seconds = self._runtime.host.monotonic()
        if self._is_parting:
            is_merged = state.step - self._first_merge >= PARTING_CYCLES * len(state.fragments)
            return is_merged or now_seconds - self._began_seconds > PARTING_SECONDS_MAX
        # Other idle learners add a token now and then.
        if state.others.reported - self._others_tokens > len(state.shares):
            self._trained_seconds = now_seconds
        self._others_tokens = state.others.reported
        has_stopped = state.work is not None and state.work.speed == STOPPED_SPEED
        return has_stopped and now_seconds - self._trained_seconds > DESERTED_SECONDS

    def step(self) -> None:
        """Makes one idle step, which counts tokens only if it is for an empty delta."""
        core = self._core
        state = self._core.state
        is_empty = holds.has_nothing_to_submit(state)
        if is_empty:
            self._empty_seconds = self._runtime.host.monotonic()
        core.step(
            tokens=self._tokens if is_empty else 0,
            loss=state.loss,
            cursor=state.cursor,
            step_seconds=state.step_seconds or 0.0,
            lr_fraction=self._lr_fraction,
            work=state.work,
        )
        self._runtime.notify()
        self._runtime.wait(lambda: core.hold_action() != "train", IDLE_STEP_SECONDS)
