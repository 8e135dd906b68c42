"""Keeps all schedulers of a plain loop at the script's step; `schedules` moves each of them.

As long as a learner has taken each of the script's steps, its schedulers are only watched.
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
TIME_LAG_MAX = 0.1  # of an epoch, for a scheduler that the script gives the time
DECAYED_FRACTION = (
    0.25  # of the highest rate; a schedule that is still falling above it was cut short
)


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
        for schedule in self._schedules:
            schedule.step_batches = length.accumulation_steps
            schedule.is_squeezed = not policy.is_as_script
        if self.are_by_steps:
            self._set_declared_totals()
        *_, totals = policy.member.view.script_counts
        self._has_totals = self._is_observed and len(totals) == len(self._schedules)
        if self._has_totals:
            for schedule, total in zip(self._schedules, totals, strict=True):
                schedule.take_total(total, length.batches)
        elif self._is_observed and schedules and policy.progress > LATE_PROGRESS:
            # Until their interval is known, a late learner's schedulers give the rate of the start.
            policy.slowed_steps = OBSERVED_STEPS
        policy.schedules = self._schedules

    def known_totals(self) -> tuple[float, ...]:
        """Returns what `take_total` needs in a later learner; empty unless all can be placed."""
        has_watched = self._is_observed and self._policy.steps >= OBSERVED_STEPS
        if not (self._has_totals or has_watched):
            return ()
        is_known = all(schedule.is_regular for schedule in self._schedules)
        return tuple(schedule.total for schedule in self._schedules) if is_known else ()

    def begin_epoch(self) -> None:
        """Moves the schedulers that step by epochs to the current one."""
        position = self._policy.position
        for schedule in self._schedules:
            schedule.begin_epoch(position.epoch, position.is_as_alone)

    def pass_epochs(self) -> None:
        """Moves those schedulers to the run's epoch, if a slow learner is still in an earlier one.

        Its epoch may have announced too many batches. Any learner may lag the run by H steps.
        """
        position = self._policy.position
        if position.is_as_alone or not self._schedules:
            return
        lagging = position.done - self._policy.member.opened.inner_steps
        count = position.epoch_at(lagging) - position.epoch
        for schedule in self._schedules:
            if count > 0 and schedule.acts_alone(self._schedules):
                schedule.pass_epochs(count)

    def end_epoch(self) -> None:
        for schedule in self._schedules:
            schedule.end_epoch()

    def follow(self) -> None:
        """Moves the schedulers that step within epochs to the position. Call it before a batch."""
        position = self._policy.position
        if self.are_by_steps and position.length.draws_batches:  # its accumulation may show late
            self._set_declared_totals()
        for schedule in self._schedules:
            if position.is_as_alone:
                schedule.follow(None)
            elif self.are_by_steps:
                schedule.follow(position.schedule_steps / schedule.total)
            else:
                schedule.follow(position.schedule_progress(schedule.period))

    def observe(self) -> None:
        """Lets each scheduler without a declared interval note whether it was stepped."""
        batches = self.unobserved
        self.unobserved = 0
        # Before an epoch's first step, the script may only be looking at its batches.
        is_training = self._policy.position.epoch_steps > 0 or not self._policy.is_as_script
        for schedule in self._schedules if self._is_observed else ():
            schedule.observe(
                self._policy.length.batches, self._policy.progress, batches, is_training
            )
            if schedule.given_time is not None:
                self._check_time(schedule.given_time)

    def forget(self, batches: int) -> None:
        """Takes back the last batches, which the script has not trained on."""
        self.observe()
        for schedule in self._schedules:
            schedule.forget(batches)

    def stay_within_total(self) -> None:
        """Turns back each scheduler that would fail at a further step."""
        for schedule in () if self._policy.position.is_as_alone else self._schedules:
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
        position = self._policy.position
        is_late = position.progress > 1 - LATE_PROGRESS / 2 and position.divides_steps
        if is_high and is_late and not self._schedules:
            warn(
                "the learning rate is still high at the end of the run. A learner makes only its "
                "part of the steps, so compute it from session.global_step, not from an own count"
            )

    def _set_declared_totals(self) -> None:
        """Tells the schedulers that go by steps how many the script has."""
        position = self._policy.position
        length = position.length
        steps = length.batches / position.accumulation
        if length.has_leftovers:
            steps = length.epochs * math.ceil(length.pass_batches / position.accumulation)
        for schedule in self._schedules:
            schedule.fit_total(steps)

    def _check_time(self, epochs: float) -> None:
        """Warns if the script's time, in its first epoch, lacks the batches before the join."""
        position = self._policy.position
        is_first_epoch = position.epoch_batches == position.trained + position.pending
        if not (is_first_epoch and position.epoch_length and position.has_gaps):
            return
        start = position.epoch_start(position.epoch) - position.left_out
        reached = (position.done - start) / max(1, position.epoch_end - start)
        if position.steps <= OBSERVED_STEPS and reached - epochs % 1 > TIME_LAG_MAX:
            warn(
                "this learner began within an epoch, where a batch's index starts at 0 again, so "
                "the time that the script gives its scheduler lags until the next epoch; write "
                "scheduler.step(session.progress * epochs)"
            )
