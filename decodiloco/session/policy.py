"""Which part of a script's work this learner takes.

A `Session` has one of two policies: `OwnLength` leaves epochs, schedule and end to the loop, and
`SharedLength` divides them between the learners.

The *run's step* is the step of the script that the tokens of all learners amount to. A learner's
clock *drifts* from it. Beyond a small drift, the learner changes its part of the batch (`parts`),
and if it falls behind by more than its *slack*, it skips steps (`clock`). A learner whose batch
cannot be made small enough *divides the steps*: it has no slack, and skips steps all the time.

A learner's *share* is its fraction of all learners' throughput, and its *stripe* an interval of
that width, which selects its data. `stages` tells the launcher how far the script has come.
"""

from __future__ import annotations

import math
import random
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from typing import Any

import numpy as np
import torch
from blake3 import blake3

from decodiloco.config.changes import changed_settings
from decodiloco.errors import warn
from decodiloco.learner.batch_norm.pooling import PooledNorms
from decodiloco.learner.device_link import compute_device, is_capturing, is_gpu, synchronize
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.membership import Member
from decodiloco.learner.step_hook import with_hooks
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.process.host import REAL_HOST
from decodiloco.session.data.data_order import (
    DataShard,
    DataSource,
    ResumableBatches,
    ShardedBatches,
)
from decodiloco.session.data.length import SAME_LENGTH_FRACTION, ScriptLength
from decodiloco.session.data.loader_passes import LoaderPasses
from decodiloco.session.data.stripes import Stripe, StripedBatches, StripeSource
from decodiloco.session.hang_watch import HangWatch
from decodiloco.session.machine.clock import StepClock
from decodiloco.session.machine.optimizer_factors import OptimizerFactors
from decodiloco.session.machine.parts import BatchDivision, ScriptBatch
from decodiloco.session.optimizer.scaling import ScaledSteps
from decodiloco.session.optimizer.schedules import MISSED_CALLS_MAX, FollowedSchedule
from decodiloco.session.stages import ScriptStages
from decodiloco.session.step_times import SizeProbe, TimedStep
from decodiloco.session.work_report import WorkReport
from streams.errors import UsageError
from streams.event_parts import ScriptWork

# Two steps show how a loop steps its scheduler. Late in a run they must not have the first rate.
OBSERVED_STEPS = 2
OBSERVED_RATE_FRACTION = 0.01
# A learner may begin H steps ahead, and hears of the others late. So it may drift from the run by H
# steps, or this many, before its part changes, and by SLACK_CYCLES times that before it skips.
DRIFT_STEPS_MIN = 8
SLACK_CYCLES = 2
FIRST_CYCLES = 3  # one that it may train alone, and two until the others' pace is known
DRIFT_SECONDS = 2.0  # for a learner with short steps to make up a delay; then: its part changes
DRIFT_FRACTION_MAX = 0.1  # of all steps, for that time
SLACK_FRACTION_MIN = 0.25  # of the steps left, so that a learner that skips ends with the others


class OwnLength:
    """The policy of a loop that keeps its own length, schedule and data: it changes nothing.

    `SharedLength` describes its methods.
    """

    scales_rates = False  # whether the optimizers follow a change of `training.lr`

    def __init__(self, member: Member, length: ScriptLength | None = None) -> None:
        self.member = member
        self.length = length or ScriptLength()

    @property
    def progress(self) -> float:
        """How much of the run is done, from 0 to 1; 0 if it has no end."""
        return self.member.view.progress or 0.0

    def next_epoch(self, done: int) -> int:
        return done

    def is_epoch_over(self, epoch: int) -> bool:
        return False

    def deal(
        self, data: DataSource, cursor: Any, use_state: bool, repeats: int
    ) -> ResumableBatches:
        return ResumableBatches(data, self.member.view.slot, cursor, use_state)

    def rate_factor(self) -> float:
        return 1.0


class SharedLength(OwnLength):
    """The policy of a script whose length the learners share."""

    def __init__(
        self,
        member: Member,
        length: ScriptLength,
        optimizers: Sequence[Any],
        rows_max: int | None,  # the most rows of a batch that fit on this machine, if limited
        rank_fraction: float,
    ) -> None:
        """`rank_fraction` is this rank's fraction of the learner's tokens."""
        super().__init__(member, length)
        self.optimizers = optimizers
        self.steps = 0  # reported by this incarnation
        self.slowed_steps = 0  # so many first steps have only OBSERVED_RATE_FRACTION of the rate
        # Removes the optimizers' hooks and the signal handlers when the learner leaves.
        self.hooks = ExitStack()
        self.is_hooked = False  # whether the last step has called an optimizer's hooks
        self.schedules: Iterable[FollowedSchedule] = ()  # to recompute after a failed step
        self.rows_max = rows_max
        self.taken_batches = length.batch.batches  # in the current step
        self.taken_rows: list[int] = []  # of each of them, if rows are divided
        self._rank_fraction = rank_fraction
        self._tokens_remainder = 0.5  # what rounding has left over
        self._trained_batches = 0  # of this incarnation
        self._slack_fraction = SLACK_FRACTION_MIN  # of the remaining steps; fixed at its first skip
        self._is_seeded = False  # whether `seed_apart` was called
        self._hooked_step = 0  # the last one whose rates the hooks could scale
        self._scaled: list[ScaledSteps] = []  # one for each optimizer, if they take hooks
        self._norms: PooledNorms | None = None  # set by `watch_model`
        groups = (group for optimizer in optimizers for group in optimizer.param_groups)
        self._device = compute_device(next(x for group in groups for x in group["params"]))
        self.stages = ScriptStages(member, self._device)
        self.hooks.callback(self.stages.stop.release)
        self.hang_watch: HangWatch | None = None  # `join_script` sets it, and `ScriptEnd` starts it
        # The speed and other figures that go to the run with each delta.
        self.report = WorkReport(length, optimizers, bool(self.stages.launch.shares_device))
        self.clock = StepClock(length.steps)
        self._read_shares()
        self.divide(length.batch)
        # No step follows, so the optimizers need no hooks.
        if member.view.is_finished:
            return
        with suppress(UsageError):  # without hooks, a changed rate gets a warning instead
            hooked = [with_hooks(optimizer) for optimizer in optimizers]
            self._scaled = [
                ScaledSteps(optimizer, self._scaling, self.hooks) for optimizer in hooked
            ]
            has_rates = "lr" in optimizers[0].param_groups[0]
            self.scales_rates = member.opened.training.script_lr is not None and has_rates

    @property
    def progress(self) -> float:
        """How much of the script this learner's clock has covered; without a length, of the run."""
        if self.member.view.is_finished or not self.clock.total:
            return self._run_progress
        return min(1.0, self.clock.done / self.clock.total)

    @property
    def rows(self) -> int:
        """The rows of this learner's next batch; 0 if rows are not divided."""
        probe = self.report.probe
        return 2 * probe.rows if probe and probe.wants_double else self.division.size.rows

    @property
    def divides_steps(self) -> bool:
        """Whether this learner makes only some of the script's steps.

        That includes a trainer whose number of steps is only an estimate.
        """
        return self.division.divides_steps or self.length.batch.limit == "groups"

    @property
    def own_steps(self) -> float:
        """The fraction of its clock's steps that this learner trains itself."""
        if not self.divides_steps:
            return 1.0
        return min(1.0, self._share / self.division.size.fraction / self.division.steps_factor)

    def resume_clock(self) -> None:
        """Sets the clock to where this learner takes up the script, before its first step."""
        own = round(self.member.view.script_step * self.division.steps_factor)
        self.clock.total = self._total_steps()
        self.clock.resume(own, self._run_step)
        if self.member.view.is_finished:
            self.clock.done = self.clock.total

    def optimizer_steps(self) -> tuple[int, int]:
        """Returns a plain loop's clock in optimizer steps: before its last step, and after it."""
        clock = self.clock
        batches = self.length.accumulation_steps
        if not self.length.has_leftovers:
            return clock.before // batches, clock.done // batches
        # The script may step on an epoch's leftover batches, drop them or keep them. So its own
        # steps are counted, and only the skipped ones are estimated.
        skipped = clock.done - self._trained_batches
        skipped_before = clock.before - self._trained_batches + self._step_count * bool(self.steps)
        return max(0, self.steps - 1) + skipped_before // batches, self.steps + skipped // batches

    def epoch_start(self, epoch: int) -> int:
        """The clock's step at which an epoch begins."""
        length = self.length
        total = self.clock.total
        if epoch >= length.epochs:
            return total
        epoch_steps = (length.trainer_steps or length.batches) / length.epochs
        return math.ceil(epoch * epoch_steps * total / length.steps - 1e-6)

    def epochs_beyond(self, epoch: int) -> int:
        """Returns how many epochs after `epoch` the clock had begun H steps ago.

        Any learner may lag the run by those H steps.
        """
        return self._epoch_at(self.clock.done - self.member.opened.inner_steps) - epoch

    def next_epoch(self, done: int) -> int:
        """The script's epoch, from 0, for a learner that has ended `done` epochs itself."""
        if not self.length.batches:
            return done
        return min(max(done, self._epoch_at(self.clock.done)), math.ceil(self.length.epochs) - 1)

    def is_epoch_over(self, epoch: int) -> bool:
        """Whether the clock has reached a later epoch."""
        return self.next_epoch(epoch) > epoch

    def deal(
        self, data: DataSource, cursor: Any, use_state: bool, repeats: int
    ) -> ResumableBatches:
        """This learner's batches, without end. A function gives each slot its own loader."""
        view = self.member.view
        is_shared = isinstance(data, Iterable)  # one loader for all, which must be sharded
        tokens = round(self.length.pass_batches * self.length.batch_tokens) or math.inf
        seed = self.member.opened.script.seed
        learners = max(self.member.opened.learners_min, self.member.opened.quorum)

        def run_passes() -> float:
            view = self.member.view
            return (view.run_tokens + view.skipped_tokens) / tokens

        def stripe() -> Stripe:
            if not is_shared:
                return Stripe(low=0.0, high=1.0, rows=self.rows, run_passes=0.0)
            return Stripe(*self._stripe, self.rows, run_passes())

        may_stripe = bool(view.stripe) and is_shared  # a run of release 0.4 has no stripes
        if self.length.batch.rows or (may_stripe and LoaderPasses(data).can_choose):
            steps = SLACK_CYCLES * self.member.opened.inner_steps
            source = StripeSource(self.length, stripe, self.taken_rows.append, steps, repeats)
            return StripedBatches(data, 0 if is_shared else view.slot, cursor, source).seeded(seed)
        if not is_shared:
            return ResumableBatches(data, view.slot, cursor, use_state).seeded(seed)
        shard = DataShard(
            view.slot, learners, lambda: int(run_passes()), repeats, lambda: self.member.view.stripe
        )
        return ShardedBatches(data, shard, cursor, use_state).seeded(seed)

    def divide(self, batch: ScriptBatch) -> None:
        """Chooses this learner's part of `batch`.

        A loop that draws its own batches calls it again when its first step has told their size.
        """
        view = self.member.view
        self.division = BatchDivision(batch, self._share, self._learners, self.rows_max)
        if not self.steps:
            self.resume_clock()
        begins_run = not (view.slot or view.run_tokens)
        if self.division.can_double and begins_run:
            self.report.probe = SizeProbe(self.division.size.rows)

    def watch_model(self, trained: UserModel) -> None:
        """Takes charge of our hooks on the model, and adds those that pool BatchNorm's rows."""
        self.hooks.callback(trained.hooks.close)
        is_due = self.length.batch.limit == "norm" and not self.member.view.is_finished
        if is_due and self.member.opened.adapt_batch_norm:
            self._norms = PooledNorms(trained.module, trained.hooks, self._fraction_of_rows)

    def take_batches(self, count: int) -> int:
        """How many of the `count` batches that a trainer accumulates next are this learner's."""
        self.taken_batches = min(count, self.division.take_batches())
        return self.taken_batches

    def begin_report(self, tokens: int) -> tuple[int, ScriptWork | None]:
        """Counts a step, and returns the tokens and the `ScriptWork` to report for it.

        Fewer rows have less padding, so a divided batch counts the tokens that its rows have alone.
        """
        length = self.length
        division = self.division
        self.seed_apart()
        self.steps += 1
        self.is_hooked = self._hooked_step == self.steps
        self._warn_of_fixed_rate()
        self.stages.note_step(self.steps)
        if self.taken_rows:
            mean_rows = length.pass_rows / length.pass_batches if length.pass_rows else 0
            batches = sum(self.taken_rows) / (mean_rows or division.script.rows)
            self._tokens_remainder += batches * length.batch_tokens * self._rank_fraction
            tokens = int(self._tokens_remainder)
            self._tokens_remainder %= 1
        if self.report.probe and self.report.probe.is_running:
            synchronize(self._device)  # the CPU runs ahead of it
        if not length.steps:
            return tokens, None
        self.report.note_rate(self.progress, is_placed=self.steps > OBSERVED_STEPS)
        step = math.ceil((self.clock.done + self._step_count) / division.steps_factor)
        part = division.part
        if self._norms is not None:
            part = part.model_copy(update={"pooled_norms": self._norms.layers})
        return tokens, self.report.work(part, step, self.member.view.end_tokens)

    def end_report(self, loss: float) -> None:
        """Notes the time and loss of the step that was just reported, and moves the clock on."""
        rows = max(self.taken_rows, default=0)
        self.report.note_step(TimedStep(rows, *self.member.view.last_step), loss)
        self.count_step()

    def count_step(self) -> None:
        """Advances the clock by one step, skips if it lags, and adapts the part of the batch.

        Call it also for a step that a gradient scaler has skipped.
        """
        clock = self.clock
        view = self.member.view
        self.taken_rows.clear()
        if self._norms is not None:
            self._norms.end_step()
        self._trained_batches += self._step_count
        if clock.total:
            clock.total = max(clock.done + 1, self._total_steps())
        if not clock.has_skipped:  # a slack that then fell at once would skip many steps in a row
            self._slack_fraction = max(
                SLACK_FRACTION_MIN, self._slack / max(1, self._run_steps_left)
            )
        # The first step of a loop that accumulates may be short, and shows no `unit` to skip by.
        target = self._run_step - self._slack if self.steps > 1 else 0
        clock.advance(self._step_count, target)
        *_, is_closing = view.clock
        if is_closing:
            clock.skip_to_last()
        if view.is_finished:
            clock.done = max(clock.done, clock.total)
        # Near the end, learners drop out of the shares because they have trained their part.
        is_ending = clock.total and self._run_steps_left <= self._drift_max
        if not is_ending:
            self._read_shares()
            self._follow_run()

    def leaving(self, reason: LeaveReason) -> ExitStack:
        """Announces a leave, and returns a context to put around it, which removes the hooks."""
        # Under `up --check` the script is stopped on purpose, after a few steps.
        is_expected = self.member.view.has_ended or self.stages.launch.check
        if reason == "asked" and not is_expected:
            warn(
                f"the script stops at {self.progress:.0%} of the run, so its model does not have "
                "the run's final weights; `decodiloco export` writes those"
            )
        self.stages.note_leave(reason)
        return self.hooks

    def recover_rates(self) -> None:
        """Restores the learning rates if an optimizer step has failed while they were scaled.

        Call it between two steps, since the script may have caught that error.
        """
        failures = [scaled.recover() for scaled in self._scaled]
        if any(failures):
            for schedule in self.schedules:
                schedule.recompute()

    def rate_factor(self) -> float:
        """What the script's learning rates are multiplied by during a step."""
        opened = self.member.opened
        changed = self.member.view.changed
        factor = OBSERVED_RATE_FRACTION if self.steps < self.slowed_steps else 1.0
        factor *= self.division.factors.lr
        script_lr = opened.training.script_lr
        if script_lr is None:  # the run has recorded no script's rate to relate its own to
            return factor
        run = changed_settings(opened, changed) if changed else opened
        return run.training.lr / script_lr * factor

    def seed_apart(self) -> None:
        """Gives this learner random numbers of its own, unless it begins the run. Acts only once.

        Call it when training begins: this late, a random split of the data is the same for all.
        """
        if self._is_seeded:
            return
        self._is_seeded = True
        view = self.member.view
        if view.slot or view.run_tokens:
            reseed(view.incarnation, view.clock[0], self._device)

    @property
    def _run_progress(self) -> float:
        """How much of the run is done, from 0 to 1. Without an end: of the script's length."""
        view = self.member.view
        if view.progress is None and self.length.tokens:
            return min(1.0, view.run_tokens / self.length.tokens)
        return view.progress or 0.0

    @property
    def _run_step(self) -> int:
        """The step that the tokens of all learners amount to."""
        return int(self._run_progress * self.clock.total + 1e-6)

    @property
    def _run_steps_left(self) -> int:
        return self.clock.total - self._run_step

    @property
    def _step_count(self) -> int:
        """The clock's steps in one optimizer step: 1 for a trainer, or a plain loop's batches."""
        return 1 if self.length.trainer_steps else self.taken_batches

    @property
    def _drift_max(self) -> int:
        """How far the clock may be from the run's step before this learner's part changes."""
        steps = max(DRIFT_STEPS_MIN, self.member.view.inner_steps) * self._step_count
        in_time = DRIFT_SECONDS * self.member.view.steps_per_second * self._step_count
        return max(steps, int(min(in_time, DRIFT_FRACTION_MAX * self.clock.total)))

    @property
    def _slack(self) -> int:
        """How far this learner may be behind the run before it skips steps."""
        if self.divides_steps:
            return 0
        slack = SLACK_CYCLES * self._drift_max
        if self.clock.has_skipped:
            return min(slack, int(self._slack_fraction * self._run_steps_left))
        return slack

    def _total_steps(self) -> int:
        """Returns the length of the clock: the script's steps, stretched to the run's own end."""
        view = self.member.view
        length = self.length
        if not length.steps:
            return 0
        stretch = (view.end_tokens or length.tokens) / (length.tokens or 1)
        if view.merges_left is not None:  # the run ends after a number of merges
            left = view.merges_left * view.inner_steps / self.member.opened.fragments
            by_merges = view.run_tokens / (length.tokens or 1)
            by_merges += left * self._step_count / self.own_steps / length.steps
            stretch = min(stretch, by_merges) if view.end_tokens else by_merges
        if abs(stretch - 1) <= SAME_LENGTH_FRACTION:
            stretch = 1
        return max(1, math.ceil(length.steps * stretch * self.division.steps_factor - 1e-6))

    def _epoch_at(self, step: int) -> int:
        """Returns the epoch, from 0, that a step of the clock belongs to."""
        epochs = range(1, math.ceil(self.length.epochs))
        return bisect_right(epochs, step, key=self.epoch_start)

    def _read_shares(self) -> None:
        """Takes the number of learners, and this one's stripe and share, from the run's view."""
        view = self.member.view
        self._learners = view.learners
        self._stripe = view.stripe or (0.0, 1 / view.learners)  # a run of release 0.4 has none
        self._share = self._stripe[1] - self._stripe[0]

    def _follow_run(self) -> None:
        """Adapts the part of the batch to this learner's lead over the run, and logs a change."""
        lead = self.clock.done - self._run_step if self.clock.total else 0
        # At first the others' tokens are not reported yet, so every learner seems to be ahead.
        if self.steps <= FIRST_CYCLES * self.member.view.inner_steps:
            lead = min(0, lead)
        before = self.division.size
        self.division.follow(self._share, self._learners, lead / self._drift_max)
        size = self.division.size
        if size != before and self.division.direction:
            text = f"takes {size.fraction:.0%} of the batch until its step matches the run's"
            REAL_HOST.logger("learner").info(text, lead=lead)

    def _fraction_of_rows(self) -> float:
        """This learner's fraction of the rows of a batch."""
        rows = self.division.script.rows
        return self.division.size.rows / rows if rows else 1.0

    def _scaling(self) -> OptimizerFactors:
        """Returns what changes in the next optimizer step, for `ScaledSteps`."""
        if is_capturing(self._device):  # a CUDA graph would replay this step's scaling for good
            return OptimizerFactors()
        self._hooked_step = self.steps + 1
        return self.division.factors._replace(lr=self.rate_factor())

    def _warn_of_fixed_rate(self) -> None:
        """Warns once if the rate should be scaled, but the optimizer's hooks are not called."""
        is_replayed = self.steps - self._hooked_step > MISSED_CALLS_MAX
        if not (self.scales_rates and is_replayed):
            return
        factor = self.rate_factor()
        if factor != 1:
            self.scales_rates = False
            warn(
                f"the run would multiply this script's learning rate by {factor:.3g}, but its "
                "steps call no optimizer hook, as in a CUDA graph, so it cannot; call "
                "optimizer.step() outside the graph"
            )


def reseed(incarnation: int, merges: int, device: torch.device) -> None:
    """Seeds the global generators anew, differently for each incarnation of a learner.

    A script that fixes its seed would otherwise draw the same batches on each learner and at each
    start. Each new seed depends on the old state, so ranks that drew alike or differently still do.
    """
    offset = incarnation + 65_537 * merges  # a fork's positions begin anew
    backend = torch.get_device_module(device) if is_gpu(device) else None
    digest = blake3(backend.get_rng_state(device).numpy()).digest(4) if backend else b""
    torch.manual_seed(int(torch.randint(2**31, (), device="cpu")) + offset)  # of all devices, too
    if backend:
        backend.manual_seed_all(int.from_bytes(digest) + offset)
    np.random.seed(np.random.randint(2**31) + offset % 2**31)
    random.seed(random.getrandbits(31) + offset)
