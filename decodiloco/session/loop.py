"""Hands a plain loop its part of the batches or steps that the learners share."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import torch

from decodiloco.learner.inner_rate import InnerRate
from decodiloco.learner.step_hook import with_hooks
from decodiloco.session import warn
from decodiloco.session.data_order import DataSource
from decodiloco.session.handed_loader import EpochBatches
from decodiloco.session.parts import ScriptBatch
from decodiloco.session.policy import OBSERVED_STEPS, SharedLength
from decodiloco.session.schedules import FollowedSchedule
from decodiloco.session.step_numbers import ROUND_STEPS, next_step
from streams.codec import pack
from streams.errors import UsageError

UNREPORTED_BATCHES_MAX = 1024  # more than any gradient accumulation
UNREPORTED_STEPS_MAX = 8  # of every optimizer, before a loop's first `session.step`
EXTRA_STEPS_MAX = 64  # in a row without a new batch: of further optimizers, or after reading ahead
LAST_STEPS = 6  # for the last merges, added to the length of a loop that stops at it
LATE_PROGRESS, SEEN_RATES = 0.1, 8
DECAYED_SHARE = 0.25  # of the peak; a schedule that is still falling above it was cut short
USUAL_PERIODS = (5, 8)  # nearly every interval of evaluations or saves is a multiple of one
NO_BATCH_TAKEN = (
    "session.step: no batch was taken since the last step; write the loop as `for epoch, loader in "
    "session.epochs()` or `for step in session.steps()`"
)


class SharedLoop:
    """Hands a plain loop its batches or steps, counts their tokens and moves its schedules.

    `schedules` is None if the script has passed no scheduler. A prefetcher may take batches on a
    thread of its own, which must touch neither the model nor a schedule.
    """

    on_resume: Callable[[bool], None]  # before each epoch (True), batch or step, and after the last
    is_evaluating: Callable[[], bool]

    def __init__(
        self,
        policy: SharedLength,
        count_tokens: Callable[[Any], int],
        schedules: Sequence[FollowedSchedule] | None,
    ) -> None:
        self.has_data = False
        self.owes_step = False  # the script may evaluate or save at its last number
        self.may_train_on = False  # after the run's end, on batches read ahead or promised
        self._asked_rows = 0  # the last answer of `batch_size`, which the loop may keep using
        self.tokens = self._unreported = 0  # tokens and batches since the last step
        self._extra_steps = EXTRA_STEPS_MAX  # none is allowed before the first batch
        self._unobserved = 0  # batches that the schedules have not been told of
        self._thread, self._is_read_beside = threading.current_thread(), False
        self._rate, self._rates = InnerRate(policy.optimizers), deque[float](maxlen=SEEN_RATES)
        self._policy, self._member, self._count_tokens = policy, policy.member, count_tokens
        self._schedules = schedules or ()
        self._unfollowed = policy.optimizers if schedules is None else ()
        # For each optimizer, the batches after which it has stepped, until the first report.
        self._stepped: dict[Any, set[int]] = {}
        with suppress(UsageError):  # without hooks, only UNREPORTED_BATCHES_MAX applies
            self._stepped = {with_hooks(each): set() for each in policy.optimizers}
        hook = torch.compiler.disable(self._on_optimizer_step)  # type: ignore[no-untyped-call]  # torch
        for optimizer in self._stepped:
            policy.hooks.enter_context(optimizer.register_step_post_hook(hook))
        origins = self._member.opened.script.schedules
        for schedule, origin in zip(self._schedules, origins, strict=False):
            schedule.origin = origin
        if schedules and policy.progress > LATE_PROGRESS:
            policy.slowed_steps = OBSERVED_STEPS

    @property
    def has_batch(self) -> bool:
        return bool(self._unreported)

    def open(self, data: DataSource, cursor: Any) -> None:
        self._batches = self._policy.deal(data, cursor, use_state=False, repeats=1)
        self.has_data = True

    def epochs(self, start: int) -> Iterator[tuple[int, Any]]:
        policy, done, is_counting = self._policy, self._policy.length.resumed_epochs, False
        if start < done:
            warn(f"this script has {done} epochs fewer than the run; the run's length is used")
        start = max(0, start - done)
        while not self._member.view.has_ended:
            self.on_resume(True)
            epoch, steps = policy.next_epoch(done), policy.steps
            is_repeated = epoch == done - 1
            for schedule in self._sole_schedules() if is_repeated else self._schedules:
                schedule.begin_epoch(epoch)
            batches = EpochBatches(self._batches.loader, iter(()), self.is_evaluating)
            batches.source, self._extra_steps = self._epoch_batches(epoch, batches), EXTRA_STEPS_MAX
            if is_counting and epoch + 1 >= policy.length.epochs:
                batches.step_size = max(policy.taken_batches, self._unreported)
            self._plan(epoch, batches)
            yield start + epoch, batches
            is_at_length = 0 < batches.taken in (batches.promised, batches.length)
            is_counting |= is_at_length and not batches.is_used_up
            if batches.is_used_up and self._extra_steps > self._member.opened.inner_steps + 1:
                warn("prefetching over inner_steps batches raises the loss; prefetch fewer")
            is_whole = batches.is_used_up or is_at_length
            if policy.steps and not is_whole and epoch + 1 >= policy.length.epochs:
                return  # the script has left its last epoch by `break`
            if policy.steps == steps and not (is_counting or self._member.view.has_ended):
                raise UsageError(
                    "session.epochs: an epoch had no step; train on the batches that it yields, "
                    "and call session.step(loss=loss) after each optimizer step"
                )
            done = epoch + 1

    def steps(self) -> Iterator[int]:
        total, last = int(self._policy.length.batches), -1
        self._policy.seed_apart()
        while not self._member.view.has_ended:
            last = self._next_number(last, total)
            self.owes_step = last < total - 1 - self._unreported
            self._before_batch(None)
            yield last
            self._after_batch()

    def batch_size(self, whole: int) -> int:
        policy, script = self._policy, self._policy.division.script
        if not policy.counter:
            return whole
        if not (
            self._unreported or policy.steps
        ):  # the loop may keep what it gets before it begins
            return min(whole, policy.rows_max or whole)
        if not script.rows:
            policy.divide(policy.length.batch._replace(rows=whole))
        elif whole != script.rows:
            raise UsageError(
                f"session.batch_size: got {whole} after {script.rows}; always pass the batch size "
                "that tokens_per_step is for"
            )
        self._asked_rows = policy.division.rows
        return self._asked_rows

    def is_extra_step(self) -> bool:
        """Whether the run need not hear of this step: its batch is counted, or came too late."""
        if self._unreported and not self._member.view.is_finished:
            return False
        self._extra_steps, self.may_train_on = self._extra_steps + 1, True
        if self._extra_steps > EXTRA_STEPS_MAX:
            raise UsageError(NO_BATCH_TAKEN)
        self._observe_schedules()
        for schedule in self._schedules:
            schedule.stay_within_total()
        return True

    def end_step(self, tokens: int, cursor: bytes) -> bytes:
        """Checks what the loop reports for a step, and returns the cursor to send."""
        self._observe_schedules()  # a loop may not come back after the last batch of an epoch
        if self._is_read_beside:
            self._follow_schedules()
        if self.has_data:
            if cursor or (tokens != self.tokens and not self._is_read_beside):
                raise UsageError(
                    f"session.step: the session has counted {self.tokens} tokens in `data` and "
                    "keeps its cursor; leave both out, or pass count_tokens to decodiloco.join"
                )
            cursor = pack(self._batches.cursor)
        is_first = not self._policy.steps
        if is_first and any("initial_lr" in each.param_groups[0] for each in self._unfollowed):
            warn("the scheduler counts only this learner's steps; pass it to join as `scheduler`")
        if self._asked_rows:
            self._policy.taken_rows += [self._asked_rows] * self._unreported
        elif is_first and self._policy.counter and not self.has_data:
            self._policy.divide(ScriptBatch(limit="data"))
        # A loop that reads ahead has taken more batches for its first step than for its second.
        is_ahead = self._policy.steps == 1 and self._unreported < self._policy.taken_batches
        self.may_train_on |= is_ahead or self._is_read_beside
        self._policy.taken_batches = self._unreported
        self.tokens, self._unreported = self.tokens - tokens if self.has_data else 0, 0
        self._check_own_rate()
        return cursor

    def _next_number(self, last: int, total: int) -> int:
        policy, part = self._policy, self._policy.division.part
        if (counter := policy.counter) is None:
            return next_step(last, int(policy.progress * total + 1e-6), total)
        if self._unreported:
            counter.unit = max(counter.unit, self._unreported + 1)
            return min(last + 1, total - 1)
        counter.periods, counter.lead = (ROUND_STEPS,), 1
        counter.usual = () if part and part.divides_steps else USUAL_PERIODS
        *_, is_closing = self._member.view.clock  # any step may be the last
        return (total // counter.unit - 1) * counter.unit if is_closing else counter.done

    def _plan(self, epoch: int, batches: EpochBatches) -> None:
        """Runs of release 0.4 keep the length of the whole epoch."""
        if self._policy.length.pass_batches and self._member.view.stripe:
            left = self._policy.batches_left(epoch) - self._unreported
            if size := batches.step_size:
                left = (max(0, left) // size + LAST_STEPS) * size
            is_promised = batches.is_counted and batches.taken < batches.promised
            batches.length = batches.promised if is_promised else batches.taken + max(1, left)

    def _epoch_batches(self, epoch: int, batches: EpochBatches) -> Iterator[Any]:
        """At least one step's, and never a part of a step's."""
        policy = self._policy
        for batch in self._batches:
            self._plan(epoch, batches)
            self.may_train_on |= batches.is_counted
            self._before_batch(batch)
            yield batch
            self._after_batch()
            # An epoch ends at its length, but the last one only with the run.
            is_over = batches.taken == batches.length and epoch + 1 < policy.length.epochs
            is_over |= policy.is_epoch_over(epoch)
            is_over &= self._is_read_beside or not self._unreported
            is_owed = batches.is_counted and batches.taken < batches.promised
            is_owed &= epoch + 1 <= policy.length.epochs  # `steps` may end within a pass
            if (is_over or self._member.view.has_ended) and not is_owed:
                batches.length = batches.length and batches.taken
                for schedule in self._schedules:  # the loop may have read ahead
                    schedule.stay_within_total()
                return
            if is_over and not self._is_read_beside:  # a slow learner was promised too many
                for schedule in self._sole_schedules():
                    schedule.pass_epochs(policy.epochs_beyond(epoch))

    def _check_own_rate(self) -> None:
        """A rate that goes by a count of own steps is alike on all, but ends too high."""
        self._rates.append(rate := self._rate.current)
        is_high = rate > DECAYED_SHARE * self._rate.peak and len({*self._rates}) > SEEN_RATES // 2
        is_late = self._policy.progress > 1 - LATE_PROGRESS / 2 and self._policy.own_steps < 1
        if is_high and is_late and self.has_data and not self._schedules:
            warn(
                "the learning rate is still high at the end of the run. A learner makes only its "
                "part of the steps, so compute it from session.progress, not from a step count"
            )

    def _before_batch(self, batch: Any) -> None:
        self._is_read_beside = threading.current_thread() is not self._thread
        self._extra_steps, self._unobserved = 0, self._unobserved + 1
        self._unreported += not self._member.view.is_finished
        if self._unreported > UNREPORTED_BATCHES_MAX:
            raise UsageError(
                f"{UNREPORTED_BATCHES_MAX} batches were taken without a step; call "
                "session.step(loss=loss) after each optimizer step, and prefetch fewer"
            )
        self.tokens += self._count_tokens(batch)
        if not self._is_read_beside:
            self.on_resume(False)
            self._follow_schedules()

    def _after_batch(self) -> None:
        if not self._is_read_beside:
            self._observe_schedules()
            if self._member.view.is_finished:
                self.on_resume(False)

    def _sole_schedules(self) -> list[FollowedSchedule]:
        return [each for each in self._schedules if each.acts_alone(self._schedules)]

    def _follow_schedules(self) -> None:
        for schedule in self._schedules:
            schedule.follow(self._policy.progress)

    def _observe_schedules(self) -> None:
        batches, self._unobserved = self._unobserved, 0
        for schedule in self._schedules:
            schedule.observe(self._policy.length.batches, self._policy.progress, batches)

    def _on_optimizer_step(self, optimizer: Any, *_: object) -> None:
        """Names a forgotten `session.step`. Only a warning: a loop may report every tenth step."""
        may_be_skipped = getattr(optimizer, "found_inf", None) is not None  # by a gradient scaler
        if self._policy.steps or may_be_skipped or not self._stepped:
            return
        self._stepped[optimizer].add(self._unreported)
        if min(map(len, self._stepped.values())) == UNREPORTED_STEPS_MAX:
            self._stepped = {}
            warn(
                f"the optimizer has made {UNREPORTED_STEPS_MAX} steps that were not reported; call "
                "session.step(loss=loss) after each optimizer step"
            )
