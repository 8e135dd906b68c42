"""What `EpochLoop` and `StepLoop` have in common: they follow a loop's batches and steps.

A script's own loop over `session.epochs()` or `session.steps()` takes one or more batches, steps
its optimizer, and reports that by `session.step`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch

from decodiloco.errors import warn
from decodiloco.learner.step_hook import with_hooks
from decodiloco.session.loops.loop_schedules import LoopSchedules
from decodiloco.session.machine.events import BatchTaken, Stepped
from decodiloco.session.machine.position import Position
from decodiloco.session.policy import SharedLength
from streams.errors import UsageError

UNREPORTED_BATCHES_MAX = 1024  # more than any gradient accumulation
UNREPORTED_STEPS_MAX = 8  # of every optimizer, before a loop's first `session.step`
EXTRA_STEPS_MAX = 64  # in a row without a new batch: of further optimizers, or after reading ahead
LARGER_STEPS_MAX = 8  # a loop that reads ahead has one in each epoch
# Extra steps after the run's end are undone. So many are tolerated, or this fraction of all steps.
UNDONE_STEPS_MIN = 8
UNDONE_FRACTION_MAX = 0.1
NO_BATCH_TAKEN = (
    "session.step: no batch was taken since the last step; write the loop as `for epoch, loader in "
    "session.epochs()` or `for step in session.steps()`"
)


class SharedLoop:
    """Follows a plain loop through its batches and steps, and tells policy and schedulers."""

    has_data: bool  # whether the session reads the batches, or only numbers the steps
    # The session sets these.
    on_resume: Callable[[bool], None]  # before each epoch (True) or batch, and after the last
    is_evaluating: Callable[[], bool]

    def __init__(
        self, policy: SharedLength, count_tokens: Callable[[Any], int], schedules: LoopSchedules
    ) -> None:
        self.tokens = 0  # of the batches since the last step
        self.reads_ahead = False  # if so, it may train on a few batches after the run's end
        # Whether the script calls `session.every`, and so needs no round numbers.
        self.uses_every = False
        # Whether the script or its scheduler goes by optimizer steps, for which its accumulation
        # must be declared.
        self._uses_steps = schedules.are_by_steps
        self._policy = policy
        self._member = policy.member
        self._count_tokens = count_tokens
        self._schedules = schedules
        self._larger_steps = 0  # steps in a row with more batches than declared
        self._forbid_extra_steps()
        self._thread = threading.current_thread()  # the training thread
        # The last batch was taken on a prefetcher's thread, which must not touch the model.
        self._is_read_in_background = False
        # For each optimizer, the batches after which it has stepped, until the first report.
        self._stepped: dict[Any, set[int]] = {}
        with suppress(UsageError):  # without hooks, only UNREPORTED_BATCHES_MAX applies
            self._stepped = {with_hooks(optimizer): set() for optimizer in policy.optimizers}
        hook = torch.compiler.disable(self._on_optimizer_step)  # type: ignore[no-untyped-call]  # torch
        for optimizer in self._stepped:
            policy.hooks.enter_context(optimizer.register_step_post_hook(hook))

    @property
    def position(self) -> Position:
        return self._policy.tracker.position

    @property
    def has_batch(self) -> bool:
        """Whether the loop has taken a batch whose step it has not reported yet."""
        return bool(self.position.pending)

    @property
    def is_over(self) -> bool:
        """Whether the script has had all its batches."""
        return self.position.is_over

    def counted_position(self) -> Position:
        """Returns the position for a script that goes by its steps."""
        self._uses_steps = True
        return self.position

    def is_extra_step(self) -> bool:
        """Whether the run need not hear of this step: its batch is counted, or came too late.

        A step has no new batch if the loop has several optimizers, or has read ahead and now trains
        on batches that are counted already.

        Call it once for each step, since it counts such steps, and raises UsageError for too many.
        """
        if self.position.pending and not self._member.view.is_finished:
            return False
        self.reads_ahead = True
        self._extra_steps += 1
        if self._extra_steps > EXTRA_STEPS_MAX:
            raise UsageError(NO_BATCH_TAKEN)
        undone_max = max(UNDONE_STEPS_MIN, UNDONE_FRACTION_MAX * self.position.total)
        if self._member.view.is_finished and self._extra_steps > undone_max:
            raise UsageError(
                "session.step: the loop has read so far ahead that the run has ended without these "
                "steps; train on each batch as it comes, and start a new run"
            )
        self._policy.tracker.send(Stepped())
        self._schedules.observe()
        self._schedules.stay_within_total()
        return True

    def end_step(self, tokens: int, cursor: bytes) -> bytes:
        """Checks what the loop reports for a step, and returns the cursor to send."""
        policy = self._policy
        self._schedules.observe()  # a loop may not come back after the last batch of an epoch
        if self._is_read_in_background:
            self._schedules.follow()
        if not policy.steps:
            self._schedules.warn_if_not_passed()
        # A loop that reads ahead has taken more batches for its first step than for its second.
        took_fewer = policy.steps == 1 and self.position.pending < self.position.last_batches
        self.reads_ahead |= took_fewer or self._is_read_in_background
        if not self._is_read_in_background:
            self._check_accumulation()
        if policy.is_as_script:
            totals = self._schedules.known_totals()
            policy.report.note_counts(self.position, self.reads_ahead, totals)
        return cursor

    def _forbid_extra_steps(self) -> None:
        """Makes a step an error until the next batch is taken, by using up the allowance."""
        self._extra_steps = EXTRA_STEPS_MAX

    def _before_batch(self, batch: Any) -> None:
        """Counts a batch that is being handed out, and readies weights and schedulers for it."""
        self._is_read_in_background = threading.current_thread() is not self._thread
        self._extra_steps = 0
        self._schedules.unobserved += 1
        if self._policy.tracker.send(BatchTaken()).pending > UNREPORTED_BATCHES_MAX:
            raise UsageError(
                f"{UNREPORTED_BATCHES_MAX} batches were taken without a step; call "
                "session.step(loss=loss) after each optimizer step, and prefetch fewer"
            )
        self.tokens += self._count_tokens(batch)
        if not self._is_read_in_background:
            self.on_resume(False)
            self._schedules.follow()

    def _after_batch(self) -> None:
        """Notes what the script has done to its schedulers, when it comes back from a batch."""
        if not self._is_read_in_background:
            self._schedules.observe()
            if self._member.view.is_finished:
                self.on_resume(False)

    def _check_accumulation(self) -> None:
        """Warns if the steps that this learner skips are not those that the script has declared."""
        position = self.position
        length = position.length
        is_larger = position.pending > length.accumulation_steps
        self._larger_steps = self._larger_steps + 1 if is_larger else 0
        if not self._uses_steps or position.is_as_alone:
            return
        if length.has_leftovers and position.done > position.trained:
            warn(
                "len(loader) is no multiple of accumulation_steps, so session.global_step and the "
                "scheduler may be off by one for each epoch in which this learner has missed steps"
            )
        if self._larger_steps >= LARGER_STEPS_MAX:
            warn(
                f"the script takes {position.pending} batches for a step; pass accumulation_steps="
                f"{position.pending} to join, or session.global_step and the scheduler count each "
                "batch that this learner skips as a step"
            )
        if 2 * position.extra_steps > position.steps + EXTRA_STEPS_MAX:
            warn(
                "the script calls session.step several times for a batch, but session.global_step "
                "counts one step for each batch that this learner skips; call it once for a batch"
            )

    def _on_optimizer_step(self, optimizer: Any, *_: object) -> None:
        """Warns if the optimizers step several times before the loop's first `session.step`.

        It is no error, since a loop may report only every tenth step.
        """
        may_be_skipped = getattr(optimizer, "found_inf", None) is not None  # by a gradient scaler
        if self._policy.steps or may_be_skipped or not self._stepped:
            return
        self._stepped[optimizer].add(self.position.pending)
        if min(map(len, self._stepped.values())) == UNREPORTED_STEPS_MAX:
            self._stepped = {}
            warn(
                f"the optimizer has made {UNREPORTED_STEPS_MAX} steps that were not reported; call "
                "session.step(loss=loss) after each optimizer step"
            )
