"""Keeps all schedulers of a plain loop at the script's step."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from typing import Literal

from decodiloco.learner.inner_rate import InnerRate
from decodiloco.session import warn
from decodiloco.session.policy import OBSERVED_STEPS, SharedLength
from decodiloco.session.schedules import FollowedSchedule

Interval = Literal["step", "epoch"]

LATE_PROGRESS = 0.1
SEEN_RATES = 8
DECAYED_SHARE = 0.25  # of the peak; a schedule that is still falling above it was cut short


class LoopSchedules:
    """`schedules` is None if the script has passed no scheduler.

    Without a declared `interval`, the script's first calls of each scheduler show it.
    """

    def __init__(
        self,
        policy: SharedLength,
        schedules: Sequence[FollowedSchedule] | None,
        interval: Interval | None,
    ) -> None:
        self.are_by_steps = interval == "step"
        self.unobserved = 0  # batches that the schedules have not been told of
        self._policy = policy
        self._schedules = schedules or ()
        self._were_passed = schedules is not None
        self._is_observed = interval is None
        self._rate = InnerRate(policy.optimizers)
        self._rates = deque[float](maxlen=SEEN_RATES)
        origins = policy.member.opened.script.schedules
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
        if schedules and self._is_observed and policy.progress > LATE_PROGRESS:
            policy.slowed_steps = OBSERVED_STEPS
        policy.schedules = self._schedules

    def begin_epoch(self, epoch: int) -> None:
        for schedule in self._schedules:
            schedule.begin_epoch(epoch)

    def pass_epochs(self, count: int) -> None:
        for schedule in self._schedules:
            if count > 0 and schedule.acts_alone(self._schedules):
                schedule.pass_epochs(count)

    def follow(self) -> None:
        policy = self._policy
        steps = policy.optimizer_steps()[1] * policy.length.steps / policy.clock.total
        for schedule in self._schedules:
            schedule.follow(steps / schedule.total if self.are_by_steps else policy.progress)

    def observe(self) -> None:
        batches = self.unobserved
        self.unobserved = 0
        for schedule in self._schedules if self._is_observed else ():
            schedule.observe(self._policy.length.batches, self._policy.progress, batches)

    def stay_within_total(self) -> None:
        for schedule in self._schedules:
            schedule.stay_within_total()

    def warn_if_not_passed(self) -> None:
        has_one = any("initial_lr" in each.param_groups[0] for each in self._policy.optimizers)
        if has_one and not self._were_passed:
            warn("the scheduler counts only this learner's steps; pass it to join as `scheduler`")

    def check_own_rate(self) -> None:
        """A rate that goes by a count of own steps is alike on all, but ends too high."""
        self._rates.append(rate := self._rate.current)
        is_high = rate > DECAYED_SHARE * self._rate.peak and len({*self._rates}) > SEEN_RATES // 2
        is_late = self._policy.progress > 1 - LATE_PROGRESS / 2 and self._policy.divides_steps
        if is_high and is_late and not self._schedules:
            warn(
                "the learning rate is still high at the end of the run. A learner makes only its "
                "part of the steps, so compute it from session.global_step, not from an own count"
            )
