"""Connects a script's position to its run: what a learner takes of the work, and what it reports.

A `Session` has one of two policies: `OwnLength` leaves epochs, schedule and end to the loop, and
`SharedLength` divides them between the learners. It tells the machine what the member has heard,
and applies the machine's answer to the data and the optimizers.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from typing import Any

from decodiloco.config.changes import changed_settings
from decodiloco.errors import warn
from decodiloco.learner.batch_norm.pooling import PooledNorms
from decodiloco.learner.device_link import compute_device, is_capturing, synchronize
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.membership import Member
from decodiloco.learner.step_hook import with_hooks
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.process.host import REAL_HOST
from decodiloco.rules_versions import rules_of
from decodiloco.session.data import randomness
from decodiloco.session.data.data_order import (
    DataShard,
    DataSource,
    ResumableBatches,
    ShardedBatches,
)
from decodiloco.session.data.loader_passes import LoaderPasses
from decodiloco.session.data.stripes import Stripe, StripedBatches, StripeSource
from decodiloco.session.hang_watch import HangWatch
from decodiloco.session.machine import events, pace
from decodiloco.session.machine.fold import begin
from decodiloco.session.machine.length import ScriptLength
from decodiloco.session.machine.optimizer_factors import OptimizerFactors
from decodiloco.session.machine.parts import ScriptBatch
from decodiloco.session.machine.position import Position
from decodiloco.session.machine.rules_6 import PositionOfRules6
from decodiloco.session.optimizer.scaling import ScaledSteps
from decodiloco.session.optimizer.schedules import MISSED_CALLS_MAX, FollowedSchedule
from decodiloco.session.stages import ScriptStages
from decodiloco.session.step_times import SizeProbe, TimedStep
from decodiloco.session.tracker import PositionTracker
from decodiloco.session.work_report import WorkReport
from streams.errors import UsageError
from streams.event_parts import ScriptWork

# Two steps show how a loop steps its scheduler. Late in a run they must not have the first rate.
OBSERVED_STEPS = 2
OBSERVED_RATE_FRACTION = 0.01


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

    @property
    def global_step(self) -> int:
        return 0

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
        view = member.view
        self.optimizers = optimizers
        # False in a run of release 0.6 or earlier, whose learners count and draw as they did.
        self.is_as_script = rules_of(view.rules).follows_the_script
        self.steps = 0  # reported by this incarnation
        self.slowed_steps = 0  # so many first steps have only OBSERVED_RATE_FRACTION of the rate
        # Removes the optimizers' hooks and the signal handlers when the learner leaves.
        self.hooks = ExitStack()
        self.is_hooked = False  # whether the last step has called an optimizer's hooks
        self.schedules: Iterable[FollowedSchedule] = ()  # to recompute after a failed step
        self.taken_rows: list[int] = []  # of each batch of the current step, if rows are divided
        self._rank_fraction = rank_fraction
        self._tokens_remainder = 0.5  # what rounding has left over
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
        kind = Position if self.is_as_script else PositionOfRules6
        self.tracker = PositionTracker(begin(length, self.hear(), self._origin(), rows_max, kind))
        self._probe_if_first()
        # No step follows, so the optimizers need no hooks.
        if view.is_finished:
            return
        with suppress(UsageError):  # without hooks, a changed rate gets a warning instead
            hooked = [with_hooks(optimizer) for optimizer in optimizers]
            self._scaled = [
                ScaledSteps(optimizer, self._scaling, self.hooks) for optimizer in hooked
            ]
            has_rates = "lr" in optimizers[0].param_groups[0]
            self.scales_rates = member.opened.training.script_lr is not None and has_rates

    @property
    def position(self) -> Position:
        return self.tracker.position

    @property
    def progress(self) -> float:
        """How much of the script this learner has covered; without a length, of the run."""
        if self.member.view.is_finished or not self.position.total:
            return self.hear().progress
        return self.position.progress

    @property
    def global_step(self) -> int:
        """The script's step, to record with a result; 0 if the script does not count by it."""
        return self.position.step if self.length.steps else 0

    @property
    def rows(self) -> int:
        """The rows of this learner's next batch; 0 if rows are not divided."""
        probe = self.report.probe
        return 2 * probe.rows if probe and probe.wants_double else self.position.division.size.rows

    def hear(self) -> events.RunView:
        """What the machine needs to know of the run, as of the member's last call."""
        view = self.member.view
        progress = view.progress or 0.0
        if view.progress is None and self.length.tokens:  # a run without an end
            progress = min(1.0, view.run_tokens / self.length.tokens)
        return events.RunView(
            learners=view.learners,
            stripe=view.stripe or (0.0, 1 / view.learners),  # a run of release 0.4 has none
            tokens=view.run_tokens,
            progress=progress,
            end_tokens=view.end_tokens,
            merges_left=view.merges_left,
            fragments=self.member.opened.fragments,
            inner_steps=view.inner_steps,
            steps_per_second=view.steps_per_second,
            reports=self.steps,
            is_closing=view.clock.is_closing,
            is_finished=view.is_finished,
        )

    def next_epoch(self, done: int) -> int:
        """The script's epoch, from 0, for a trainer that has ended `done` epochs itself."""
        return self.position.next_epoch(done)

    def is_epoch_over(self, epoch: int) -> bool:
        """Whether this learner's count has reached a later epoch."""
        return self.next_epoch(epoch) > epoch

    def deal(
        self, data: DataSource, cursor: Any, use_state: bool, repeats: int
    ) -> ResumableBatches:
        """This learner's batches, without end. A function gives each slot its own loader."""
        offset = self._seed_offset() if self.is_as_script else 0
        batches = self._sharded(data, cursor, use_state, repeats)
        return batches.seeded(self.member.opened.script.seed, offset)

    def divide(self, batch: ScriptBatch) -> None:
        """Chooses this learner's part anew, for a loop whose first step has shown its `batch`."""
        self.tracker.send(events.Divided(batch, self.hear()))
        self._probe_if_first()

    def watch_model(self, trained: UserModel) -> None:
        """Takes charge of our hooks on the model, and adds those that pool BatchNorm's rows."""
        self.hooks.callback(trained.hooks.close)
        is_due = self.length.batch.limit == "norm" and not self.member.view.is_finished
        if is_due and self.member.opened.adapt_batch_norm:
            self._norms = PooledNorms(trained.module, trained.hooks, self._fraction_of_rows)

    def take_batches(self, count: int) -> int:
        """How many of the `count` batches that a trainer accumulates next are this learner's."""
        return self.tracker.send(events.AccumulationBegun(count)).own_batches

    def begin_report(self, tokens: int) -> tuple[int, ScriptWork | None]:
        """Counts a step, and returns the tokens and the `ScriptWork` to report for it.

        Fewer rows have less padding, so a divided batch counts the tokens that its rows have alone.
        """
        length = self.length
        # A trainer may have restored the generators of its checkpoint since its first batch.
        if not (self.steps or length.draws_batches):
            self.seed_apart()
        self.steps += 1
        self.is_hooked = self._hooked_step == self.steps
        self._warn_of_fixed_rate()
        self.stages.note_step(self.steps)
        progress = self.position.progress
        position = self.tracker.send(events.Stepped())
        if self.taken_rows:
            mean_rows = length.pass_rows / length.pass_batches if length.pass_rows else 0
            batches = sum(self.taken_rows) / (mean_rows or position.division.script.rows)
            self._tokens_remainder += batches * length.batch_tokens * self._rank_fraction
            tokens = int(self._tokens_remainder)
            self._tokens_remainder %= 1
        if self.report.is_probing:
            synchronize(self._device)  # the CPU runs ahead of it
        if not length.steps:
            return tokens, None
        self.report.note_rate(progress, is_placed=self.steps > OBSERVED_STEPS)
        part = position.division.part
        if self._norms is not None:
            part = part.model_copy(update={"pooled_norms": self._norms.layers})
        return tokens, self.report.work(part, position, self.member.view.end_tokens)

    def end_report(self, loss: float) -> None:
        """Notes the time and loss of the step that was just reported, and follows the run."""
        rows = max(self.taken_rows, default=0)
        self.report.note_step(TimedStep(rows, *self.member.view.last_step), loss)
        self._follow_run()

    def skip_step(self) -> None:
        """Counts a trainer's step that a gradient scaler has skipped. The run does not hear it."""
        self.tracker.send(events.Stepped())
        self._follow_run()

    def leaving(self, reason: LeaveReason) -> ExitStack:
        """Announces a leave, and returns a context to put around it, which removes the hooks."""
        if reason == "asked" and not self.member.view.has_ended:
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
        factor *= self.position.division.factors.lr
        script_lr = opened.training.script_lr
        if script_lr is None:  # the run has recorded no script's rate to relate its own to
            return factor
        run = changed_settings(opened, changed) if changed else opened
        return run.training.lr / script_lr * factor

    def seed_apart(self, also_first: bool = False) -> None:
        """Gives this learner random numbers of its own.

        One that begins the run keeps the script's, unless `also_first`.
        """
        view = self.member.view
        if also_first or view.slot or view.run_tokens:
            randomness.seed_apart(self._seed_offset(), self._device)

    def _seed_offset(self) -> int:
        view = self.member.view
        return randomness.offset_of(view.incarnation, view.clock.merges)

    def _origin(self) -> events.Origin:
        view = self.member.view
        stepless, left_out, accumulation, _ = view.script_counts
        return events.Origin(
            batch=view.script_step,
            epoch=view.script_epoch,
            stepless=stepless,
            left_out=left_out,
            accumulation=accumulation,
        )

    def _probe_if_first(self) -> None:
        view = self.member.view
        division = self.position.division
        # If only one took the larger steps, all others would idle for as long at the run's end.
        takes_part = self.is_as_script or not view.slot
        if takes_part and division.can_double and not view.run_tokens:
            self.report.probe = SizeProbe(division.size.rows)

    def _sharded(
        self, data: DataSource, cursor: Any, use_state: bool, repeats: int
    ) -> ResumableBatches:
        view = self.member.view
        opened = self.member.opened
        is_shared = isinstance(data, Iterable)  # one loader for all, which must be sharded
        tokens = round(self.length.pass_batches * self.length.batch_tokens) or math.inf

        def run_passes() -> float:
            view = self.member.view
            left_out = self.position.in_passes(self.position.cut_batches)
            return (view.run_tokens + view.skipped_tokens) / tokens + left_out

        def stripe() -> Stripe:
            if not is_shared:
                return Stripe(low=0.0, high=1.0, rows=self.rows, run_passes=0.0)
            return Stripe(*self.position.stripe, self.rows, run_passes())

        may_stripe = bool(view.stripe) and is_shared  # a run of release 0.4 has no stripes
        if self.length.batch.rows or (may_stripe and LoaderPasses(data).can_choose):
            steps = pace.LAG_CYCLES * opened.inner_steps
            source = StripeSource(self.length, stripe, self.taken_rows.append, steps, repeats)
            return StripedBatches(data, 0 if is_shared else view.slot, cursor, source)
        if not is_shared:
            return ResumableBatches(data, view.slot, cursor, use_state)
        run_batches = round((view.run_tokens + view.skipped_tokens) / self.length.batch_tokens)
        shard = DataShard(
            slot=view.slot,
            learners=max(opened.first_learners, opened.quorum),
            run_passes=lambda: int(run_passes()),
            repeats=repeats,
            stripe=lambda: self.member.view.stripe,
            run_batches=run_batches if self.is_as_script else None,
        )
        return ShardedBatches(data, shard, cursor, use_state)

    def _follow_run(self) -> None:
        """Ends a step: tells the machine what the run has answered, and logs a new part."""
        self.taken_rows.clear()
        if self._norms is not None:
            self._norms.end_step()
        before = self.position.division.size
        run = self.hear()
        position = self.tracker.send(events.RunHeard(run))
        size = position.division.size
        if size != before and position.division.direction:
            text = f"takes {size.fraction:.0%} of the batch until its step matches the run's"
            lead = pace.lead_of(position, run)
            REAL_HOST.logger("learner").info(text, lead=lead, about="protocol")

    def _fraction_of_rows(self) -> float:
        """This learner's fraction of the rows of a batch."""
        division = self.position.division
        return division.size.rows / division.script.rows if division.script.rows else 1.0

    def _scaling(self) -> OptimizerFactors:
        """Returns what changes in the next optimizer step, for `ScaledSteps`."""
        if is_capturing(self._device):  # a CUDA graph would replay this step's scaling for good
            return OptimizerFactors()
        self._hooked_step = self.steps + 1
        return self.position.division.factors._replace(lr=self.rate_factor())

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
