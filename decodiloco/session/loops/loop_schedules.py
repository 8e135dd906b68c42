"""Keeps all schedulers of a plain loop at the script's step; `schedules` moves each of them.

The *clock* is the step at which the script alone would be. The *peak* is the highest learning rate
that was seen, or that a scheduler states.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from typing import Literal

from decodiloco.errors import warn
from decodiloco.learner.inner_rate import InnerRate
from decodiloco.session.optimizer.schedules import FollowedSchedule
from decodiloco.session.policy import OBSERVED_STEPS, SharedLength

Interval = Literal["step", "epoch"]

LATE_PROGRESS = 0.1  # a learner that joins after this fraction of the run is late
SEEN_RATES = 8  # the learning rates of so many steps show whether they still change
DECAYED_FRACTION = 0.25  # of the peak; a schedule that is still falling above it was cut short


class LoopSchedules:
    """The schedulers that a script has passed to `join`; `schedules` is None if it passed none.

    Without a declared `interval`, the script's first calls of each scheduler show it.
    """

    def __init__(
        self,
        policy: SharedLength,
        schedules: Sequence[FollowedSchedule] | None,
        interval: Interval | None,
    ) -> None:
        # Whether the script has declared that it steps them with the optimizer.
        self.are_by_steps = interval == "step"
        self.unobserved = 0  # batches that the schedules have not been told of
        self._policy = policy
        self._schedules = schedules or ()
        self._were_passed = schedules is not None
        self._is_observed = interval is None  # whether their interval must be found out
        self._rate = InnerRate(policy.optimizers)
        self._rates = deque[float](maxlen=SEEN_RATES)  # of the last steps
        origins = policy.member.opened.script.schedules  # each scheduler's count when the run began
        for schedule, origin in zip(self._schedules, origins, strict=False):
            schedule.origin = origin
        length = policy.length
        steps_max = length.batches / length.accumulation_steps
        if length.has_leftovers:
            epoch_steps = math.ceil(length.pass_batches / length.accumulation_steps)
            steps_max = length.epochs * epoch_steps
        for schedule in self._schedules:
            schedule.step_batches = length.accumulation_steps
            if self.are_by_steps:
                schedule.total = min(steps_max, schedule.steps_max)
        # Until their interval is known, a late learner's schedulers give the rate of the start.
        if schedules and self._is_observed and policy.progress > LATE_PROGRESS:
            policy.slowed_steps = OBSERVED_STEPS
        policy.schedules = self._schedules

    def begin_epoch(self, epoch: int) -> None:
        """Moves the schedulers that step by epochs to this epoch."""
        for schedule in self._schedules:
            schedule.begin_epoch(epoch)

    def pass_epochs(self, count: int) -> None:
        """Moves those schedulers `count` epochs beyond the loop's, where the run already is."""
        for schedule in self._schedules:
            if count > 0 and schedule.acts_alone(self._schedules):
                schedule.pass_epochs(count)

    def follow(self) -> None:
        """Moves the schedulers that step within epochs to the clock. Call it before a batch."""
        policy = self._policy
        steps = policy.optimizer_steps()[1] * policy.length.steps / policy.clock.total
        for schedule in self._schedules:
            schedule.follow(steps / schedule.total if self.are_by_steps else policy.progress)

    def observe(self) -> None:
        """Lets each scheduler without a declared interval note whether it was stepped."""
        batches = self.unobserved
        self.unobserved = 0
        for schedule in self._schedules if self._is_observed else ():
            schedule.observe(self._policy.length.batches, self._policy.progress, batches)

    def stay_within_total(self) -> None:
        """Turns back each scheduler that would fail at a further step."""
        for schedule in self._schedules:
            schedule.stay_within_total()

    def warn_if_not_passed(self) -> None:
        """Warns if an optimizer has a scheduler, but `join` was given none."""
        has_scheduler = any(
            "initial_lr" in optimizer.param_groups[0] for optimizer in self._policy.optimizers
        )
        if has_scheduler and not self._were_passed:
            warn("the scheduler counts only this learner's steps; pass it to join as `scheduler`")

    def check_own_rate(self) -> None:
        """Warns if a rate that the script sets by hand is still high and changing near the end.

        Such a rate probably goes by a count of this learner's steps, which never reaches the total.
        """
        rate = self._rate.current
        self._rates.append(rate)
        is_high = (
            rate > DECAYED_FRACTION * self._rate.peak and len({*self._rates}) > SEEN_RATES // 2
        )
        is_late = self._policy.progress > 1 - LATE_PROGRESS / 2 and self._policy.divides_steps
        if is_high and is_late and not self._schedules:
            warn(
                "the learning rate is still high at the end of the run. A learner makes only its "
                "part of the steps, so compute it from session.global_step, not from an own count"
            )
