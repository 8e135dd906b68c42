"""Hands a plain loop its part of the batches or steps that the learners share."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import torch

from decodiloco.learner.step_hook import with_hooks
from decodiloco.session import warn
from decodiloco.session.data_order import (
    DataSource,
)
from decodiloco.session.parts import ScriptBatch
from decodiloco.session.policy import SharedLength
from decodiloco.session.schedules import FollowedSchedule
from decodiloco.session.step_numbers import ROUND_STEPS, next_step
from streams.codec import pack
from streams.errors import AskedWrongly

UNREPORTED_BATCHES_MAX = 1024  # more than any gradient accumulation
UNREPORTED_STEPS_MAX = 8  # of every optimizer, before a loop's first `session.step`
# Two steps show how a loop steps its scheduler. Late in a run they must not have the first rate.
OBSERVED_STEPS, LATE_PROGRESS = 2, 0.1
USUAL_PERIODS = (5, 8)  # nearly every interval of evaluations or saves is a multiple of one
NO_BATCH_TAKEN = (
    "session.step: no batch was taken since the last step; write the loop as `for epoch, loader in "
    "session.epochs()` or `for step in session.steps()`"
)


class SharedLoop:
    """Hands a plain loop its batches or steps, counts their tokens and moves its schedules.

    `schedules` is None if the script has passed no scheduler.
    """

    def __init__(
        self,
        policy: SharedLength,
        count_tokens: Callable[[Any], int],
        schedules: Sequence[FollowedSchedule] | None,
    ) -> None:
        self.has_data = False
        self.owes_step = False  # the script may evaluate or save at its last number
        self._asked_rows = 0  # the last answer of `batch_size`, which the loop may keep using
        self.tokens = self._unreported = 0  # tokens and batches since the last step
        self._policy, self._member, self._count_tokens = policy, policy.member, count_tokens
        self._schedules = schedules or ()
        self._unfollowed = policy.optimizers if schedules is None else ()
        # For each optimizer, the batches after which it has stepped, until the first report.
        self._stepped: dict[Any, set[int]] = {}
        with suppress(AskedWrongly):  # without hooks, only UNREPORTED_BATCHES_MAX applies
            self._stepped = {with_hooks(each): set() for each in policy.optimizers}
        hook = torch.compiler.disable(self._on_optimizer_step)  # type: ignore[no-untyped-call]  # torch
        for optimizer in self._stepped:
            policy.hooks.enter_context(optimizer.register_step_post_hook(hook))
        if schedules and policy.progress > LATE_PROGRESS:
            policy.slowed_steps = OBSERVED_STEPS

    def open(self, data: DataSource, cursor: Any) -> None:
        self._batches = self._policy.deal(data, cursor, use_state=False, repeats=1)
        self.has_data = True

    def epochs(self, start: int) -> Iterator[tuple[int, Any]]:
        policy, done = self._policy, 0
        while not self._member.view.has_ended:
            epoch, steps = policy.next_epoch(done), policy.steps
            for schedule in self._schedules:
                schedule.begin_epoch(epoch - done)
            batches = EpochBatches(self._batches.loader, self._epoch_batches(epoch))
            yield start + epoch, batches
            if policy.steps and not batches.is_used_up and epoch + 1 >= policy.length.epochs:
                return  # the script has left its last epoch by `break`
            if policy.steps == steps and not self._member.view.has_ended:
                raise AskedWrongly(
                    "session.epochs: an epoch had no step; train on the batches that it yields, "
                    "and call session.step(loss=loss) after each optimizer step"
                )
            done = epoch + 1

    def steps(self) -> Iterator[int]:
        total, last = int(self._policy.length.batches), -1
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
            raise AskedWrongly(
                f"session.batch_size: got {whole} after {script.rows}; always pass the batch size "
                "that tokens_per_step is for"
            )
        self._asked_rows = policy.division.rows
        return self._asked_rows

    def end_step(self, tokens: int, cursor: bytes) -> bytes:
        """Checks what the loop reports for a step, and returns the cursor to send."""
        if not self._unreported:
            raise AskedWrongly(NO_BATCH_TAKEN)
        if self.has_data:
            if cursor or tokens != self.tokens:
                raise AskedWrongly(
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
        self._policy.taken_batches = self._unreported
        self.tokens = self._unreported = 0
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

    def _epoch_batches(self, epoch: int) -> Iterator[Any]:
        """At least one step's, and never a part of a step's."""
        for batch in self._batches:
            self._before_batch(batch)
            yield batch
            self._after_batch()
            is_over = not self._unreported and self._policy.is_epoch_over(epoch)
            if is_over or self._member.view.has_ended:
                return

    def _before_batch(self, batch: Any) -> None:
        self._unreported += 1
        if self._unreported > UNREPORTED_BATCHES_MAX:
            raise AskedWrongly(
                f"{UNREPORTED_BATCHES_MAX} batches were taken without a step; call "
                "session.step(loss=loss) after each optimizer step"
            )
        self.tokens += self._count_tokens(batch)
        for schedule in self._schedules:
            schedule.follow(self._policy.progress)

    def _after_batch(self) -> None:
        for schedule in self._schedules:
            schedule.observe(self._policy.length.batches, self._policy.progress)

    def _on_optimizer_step(self, optimizer: Any, *_: object) -> None:
        """Names a forgotten `session.step`. Only a warning: a loop may report every tenth step."""
        may_be_skipped = getattr(optimizer, "found_inf", None) is not None  # by a gradient scaler
        if self._policy.steps or may_be_skipped or not self._stepped:
            return
        self._stepped[optimizer].add(self._unreported)
        if min(map(len, self._stepped.values())) == UNREPORTED_STEPS_MAX:
            self._stepped = {}
            warn(
                f"the optimizer has made {UNREPORTED_STEPS_MAX} steps, and the run has heard of "
                "none; call session.step(loss=loss) after each optimizer step"
            )


class EpochBatches:
    """Stands in for the loader. A second pass, as for a training accuracy, is the loader's own."""

    def __init__(self, loader: Any, batches: Iterator[Any]) -> None:
        self._loader, self._batches = loader, batches
        self.is_used_up = False

    def __iter__(self) -> Iterator[Any]:
        if self.is_used_up:
            yield from self._loader
        for batch in self._batches:  # noqa: UP028 (`yield from` would close it at a `break`)
            yield batch
        self.is_used_up = True

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)
