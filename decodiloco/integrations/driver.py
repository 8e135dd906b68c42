"""What every trainer does as a learner: join, resume, report each step, and end.

An adapter translates its trainer's hooks into calls of `TrainerDriver`. `TRANSITIONS` says in which
order they may come. Without a config the learners share the trainer's length; with one, each keeps
its own.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from enum import Enum, auto
from functools import cache
from pathlib import Path
from typing import Any

from decodiloco.config import Config
from decodiloco.errors import warn
from decodiloco.fragments.part import local_tensor
from decodiloco.integrations.progress import TrainerCounters, TrainerProgress
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.step_hook import Loss, SkippedSteps
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.open_run import open_run
from decodiloco.session.alone import AloneMember, is_alone
from decodiloco.session.data.loader_workers import shield_workers
from decodiloco.session.join import join
from decodiloco.session.machine import events
from decodiloco.session.machine.length import ScriptLength
from decodiloco.session.optimizer.schedules import FollowedSchedule, followable
from decodiloco.session.policy import OwnLength, SharedLength
from decodiloco.session.run_entry import join_script
from decodiloco.session.session import Session
from decodiloco.session.weights.validation_results import Criterion

# The first and the last minor version, as in pyproject.toml and constraints.txt.
TESTED_VERSIONS = {
    "lightning": ((2, 4), (2, 6)),
    "pytorch_lightning": ((2, 4), (2, 6)),
    "transformers": ((5, 0), (5, 27)),
    "trl": ((1, 20), (1, 21)),
}


class Phase(Enum):
    """Where a trainer is in one call of `train` or `fit`."""

    ALONE = auto()  # there is no run, and no transition leads from here
    IDLE = auto()
    PREPARED = auto()  # the trainer's state is known to fit a cursor
    JOINED = auto()  # the model has the run's weights, and the cursor is read
    RESUMED = auto()  # the trainer is at the cursor, but its start hooks may still reset state
    READY = auto()  # between two steps
    COMPUTING = auto()  # it trains on the batches of a step
    STEPPED = auto()  # an optimizer has changed the weights, and the run has not heard of it yet


# By the driver's method. Besides, closing `TrainerDriver.exits` leads from any phase to IDLE.
TRANSITIONS = {
    "prepare": {Phase.IDLE: Phase.PREPARED},
    "join": {Phase.PREPARED: Phase.JOINED},
    "resume": {Phase.JOINED: Phase.RESUMED},
    "begin": {Phase.RESUMED: Phase.READY},
    "before_batch": {
        Phase.READY: Phase.COMPUTING,
        Phase.COMPUTING: Phase.COMPUTING,  # gradient accumulation, or a scaler skipped the step
        Phase.STEPPED: Phase.COMPUTING,  # a step by hand between two epochs joins the next one
    },
    "note_step": {Phase.COMPUTING: Phase.STEPPED},
    "report": {Phase.STEPPED: Phase.READY},
}


class TrainerDriver:
    """Leads one trainer through `TRANSITIONS`. A call out of order is a bug of the adapter."""

    session: Session
    progress: TrainerProgress
    alone: AloneMember  # only in phase ALONE

    def __init__(self, config: Path | str | Config | None, learner: str | None) -> None:
        self.phase = Phase.ALONE if is_alone(config) else Phase.IDLE
        self.is_shared = config is None
        self.exits = ExitStack()  # undoes all that one training has started
        self.schedules: dict[Any, FollowedSchedule] = {}  # by scheduler, if the length is shared
        self.epoch_periods: dict[FollowedSchedule, int] = {}  # of those that go by epochs
        self.epochs_max = sys.maxsize  # the trainer's own limit, which may be above its length
        self.leave: LeaveReason | None = None  # for the next report
        self.policy: SharedLength | None = None  # if the trainer counts the script's steps
        self._shared: SharedLength | None = None  # also if it does not
        self._config = config
        self._learner = learner
        self._score = ""  # the metric that is recorded in place of a loss
        self._new_epoch: int | None = None  # until its first batch
        if self.phase is not Phase.ALONE:
            shield_workers()  # a trainer may start its loaders before it joins

    @property
    def has_joined(self) -> bool:
        return self.phase not in (Phase.ALONE, Phase.IDLE, Phase.PREPARED)

    @property
    def starts_at_checkpoint(self) -> bool:
        """Whether the data begins at the trainer's counters, since the run has no cursor for it."""
        return not (self.is_shared or self.progress.steps or self.progress.data)

    @property
    def reports_at_once(self) -> bool:
        """Whether a step is reported before the evaluation and checkpoint that follow it.

        They depend on it if it ends a shared epoch, or brings the final model. Otherwise the report
        comes after them, so that its cursor has all state that the step has caused.
        """
        return self.is_shared or self.session.clock.closing

    @property
    def is_stretched(self) -> bool:
        """Whether this learner has more steps than the script, as in a run with a later end."""
        return self._shared is not None and self._shared.position.total > self._shared.length.steps

    @property
    def has_cuts(self) -> bool:
        """Whether the script has left an epoch of a shared length early."""
        return self._shared is not None and self._shared.position.has_cuts

    @property
    def script_epochs(self) -> float:
        """The epochs of a shared length that are done. One that was cut counts as whole."""
        progress = self.session.progress
        if self._shared is not None and self.has_cuts:
            progress += self._shared.position.cut_batches / self._shared.position.total
        return min(progress * self.session.length.epochs, self.epochs_max)

    def has_had_all_epochs(self, done: int) -> bool:
        """Whether `done` epochs are all of a shared length.

        It is true before the last step if the script cuts epochs short.
        """
        if self.has_cuts:
            return done >= self.epochs_max
        length = self.session.length
        if not length.batches:  # a stream has no epochs
            return False
        return done >= length.epochs and not self.is_stretched

    def run_alone(self, trained: UserModel) -> Session:
        """A session without a run, which shows the progress given to `alone.advance`."""
        self.alone = AloneMember(trained.optimizers, ScriptLength())
        return Session(trained, OwnLength(self.alone))

    def follow(self, schedulers: Sequence[Any]) -> None:
        """Lets these schedulers follow a shared length. Call it before they load a checkpoint."""
        if self.is_shared:
            self.schedules = {
                scheduler: FollowedSchedule(scheduler) for scheduler in followable(schedulers)
            }

    def prepare(self, trainer: Any, progress: TrainerProgress) -> None:
        """Starts a training, and warns of an untested version of the trainer's package.

        Raises UsageError for state that cannot come back after a restart.
        """
        self._move("prepare")
        self.exits.callback(setattr, self, "phase", Phase.IDLE)
        self.progress = progress
        self.leave = None
        for package in TESTED_VERSIONS:
            if comes_from(trainer, package):
                _warn_if_untested(package, sys.modules[package].__version__)
        progress.check()

    def join(
        self,
        trained: UserModel,
        measure: Callable[[], ScriptLength],
        has_checkpoint: bool,
        defaults: Mapping[str, Any] | None = None,
        score: str = "",
    ) -> Session:
        """Joins the run, which it creates if necessary, and reads the trainer's cursor.

        `measure` and `defaults` serve a shared length; see `join_script`. `score` names the
        greater-is-better metric by which the trainer picks its best model.
        """

        def weight_sums() -> list[float]:
            """Of a checkpoint's weights, to see whether the join replaces them."""
            tensors = trained.module.parameters() if has_checkpoint else ()
            return [float(local_tensor(tensor).detach().float().sum()) for tensor in tensors]

        sums_before = weight_sums()
        if self._config is None:
            if score:
                defaults = {**(defaults or {}), "evaluates_reward": True}
            length = measure()
            policy = join_script(None, self._learner, trained, length, defaults=defaults)
            # A run that has begun with losses goes on with them.
            self._score = score if policy.member.opened.evaluates_reward else ""
            criterion = Criterion(self._score, True) if self._score else None
            session = Session(trained, policy, criterion=criterion)
            policy.schedules = self.schedules.values()
            self._shared = policy
            self.policy = policy if _counts_script_steps(policy, length) else None
        else:
            open_run(self._config, trained.module, exist_ok=True)
            module = trained.module
            optimizers = trained.optimizers
            session = join(
                self._config, self._learner, module, optimizers, state=trained.registered
            )
        self.session = self.exits.enter_context(session)
        self._move("join")
        if weight_sums() != sums_before:
            warn(
                "training continues from the run's weights, not from those of the trainer's "
                "checkpoint; to train those, create a new run"
            )
        self.progress.read(session.cursor)
        return session

    def watch(self, optimizers: Collection[Any]) -> None:
        """Calls `note_step` when one of them steps, unless a gradient scaler makes it skip."""
        skipped = SkippedSteps()

        def after_step(optimizer: Any, *_: object) -> None:
            if not skipped.is_skipped(optimizer) and self.phase is Phase.COMPUTING:
                self.note_step()  # in another phase it is a second optimizer, or a tuner

        for optimizer in optimizers:
            self.exits.enter_context(optimizer.register_step_post_hook(after_step))

    def resume(self, counters: TrainerCounters, checkpoint_steps: int) -> TrainerCounters:
        """Restores the cursor's state, and returns where to go on. The run picks a shared epoch."""
        self._move("resume")
        self.progress.restore()
        if not self.is_shared:
            return counters
        self.session.warn_if_resumed(checkpoint_steps)
        return counters._replace(epochs=0, batches=0)

    def resume_steps(self, own: int, periods: Sequence[int | None]) -> int:
        """The `global_step` at which the trainer resumes: the run's, or else its `own`.

        The trainer evaluates or saves at the multiples of `periods`.
        """
        if self.policy is None:
            return own
        marked = tuple(int(period) for period in periods if period)
        return self.policy.tracker.send(events.Resumed(marked, self.policy.hear())).step

    def begin(self, restores: bool) -> None:
        """Starts to train, after the trainer's start hooks.

        With `restores`, what those hooks did to the restored state is undone.
        """
        self._move("begin")
        if self._shared is not None:
            self.exits.enter_context(self._shared.stages.training())
        if restores:
            self.progress.restore()
        self.progress.check()

    def next_epoch(self, done: int) -> int:
        """As `begin_epoch`, for a trainer whose schedulers may go by epochs."""
        self._new_epoch = self.begin_epoch(done)
        return self._new_epoch

    def begin_epoch(self, done: int) -> int:
        """Begins an epoch after `done` of this learner's. Returns the script's epoch, from 0."""
        shared = self._epoch_policy
        if shared is None:
            return self.session.next_epoch(done)
        position = shared.tracker.send(events.EpochBegun())
        shared.report.note_counts(position, reads_ahead=False, totals=())
        return min(position.epoch, self.epochs_max - 1)

    def end_epoch(self, is_cut: bool) -> None:
        """Ends an epoch, which `is_cut` if the script has left it before its last batch.

        Call it before the epoch's last evaluation and save, which may need the final model.
        """
        shared = self._epoch_policy
        if shared is None:
            return
        position = shared.tracker.send(events.EpochEnded(is_cut))
        if is_cut:
            shared.taken_rows.clear()  # no step follows on these batches
        if is_cut and position.own_fraction < 1:
            warn(
                "the script leaves an epoch early, but each learner makes only some of the steps, "
                "so its epochs may be longer than they are alone; pass split_batches=True, or "
                "compare the trainer's batch_idx or state.epoch with >="
            )
        if position.has_cuts and position.epochs_done >= self.epochs_max:
            shared.tracker.send(events.LastBatchTaken())
            self.finish()

    def before_batch(self) -> None:
        """Returns to training, and moves each followed schedule to the run's progress."""
        self._move("before_batch")
        self.session.resume_training(self._new_epoch is not None)
        shared = self._shared
        position = shared.position if shared else None
        # Then the trainer steps its schedulers as it does alone, so they are in the right place.
        is_placed = bool(position is not None and position.total and position.is_as_alone)
        for schedule in self.schedules.values():
            if self._new_epoch is not None and self.session.length.batches:
                schedule.begin_epoch(self._new_epoch, is_placed)
            schedule.follow(None if is_placed else self._progress_of(schedule))
        self._new_epoch = None

    def after_batch(self) -> None:
        """Lets the schedules notice schedulers that the script steps by hand."""
        if epoch_batches := self.session.length.batches:
            for schedule in self.schedules.values():
                schedule.observe(epoch_batches, self.session.progress)

    def note_step(self) -> None:
        self._move("note_step")

    def skip_step(self) -> None:
        """Counts a step that a gradient scaler has skipped, as the trainer does alone."""
        if self._shared is not None:
            self._shared.skip_step()
            if self._shared.position.is_over:
                self.finish()

    def finish(self) -> None:
        """Waits for the final model when a trainer with a shared length stops."""
        if self._shared is not None and self.has_joined:
            self.session.finish()

    def report(
        self, tokens: int, loss: Loss, steps: int, data: Any, counters: TrainerCounters
    ) -> None:
        """Sends step number `steps`, with a cursor of the data's cursor and the trainer's state."""
        self._move("report")
        self.progress.steps = steps
        self.session.step(tokens, loss, self.progress.cursor(data, counters), self.leave)

    def merged_weights(self) -> AbstractContextManager[Any]:
        """A block for evaluations and checkpoints. Only a shared length gets merged weights."""
        return self.session.merged_weights() if self.is_shared else nullcontext()

    def report_loss(self, metrics: Mapping[str, Any], usual: str) -> None:
        """Reports the score, the metric `usual`, or else the shortest one named as a loss.

        Call it within `merged_weights`.
        """
        if not self.is_shared:
            return
        name = self._score or usual
        losses = [] if self._score else [metric for metric in metrics if "loss" in metric.lower()]
        key = name if name in metrics else min(losses, key=len, default=None)
        if key is None:
            warn(f"the run gets no validation loss: the evaluation has no metric like {name}")
            return
        with self.session.merged_weights() as report:
            report(float(metrics[key]), name)

    @property
    def _epoch_policy(self) -> SharedLength | None:
        """The policy whose position follows the trainer's epochs, if there is one."""
        shared = self._shared
        if shared is None:
            return None
        return shared if shared.is_as_script and shared.position.total else None

    def _progress_of(self, schedule: FollowedSchedule) -> float:
        """How far this schedule should be, from 0 to 1: usually as far as the run.

        One that goes by epochs follows those after a cut. They are then ahead of the steps, and may
        be more than were planned.
        """
        goes_by_cut_epochs = self.has_cuts and schedule in self.epoch_periods
        if self._shared is None or not goes_by_cut_epochs:
            return self.session.progress
        epoch = min(self._shared.position.epoch, self.epochs_max - 1)
        count = epoch // self.epoch_periods[schedule]
        schedule.total = max(schedule.total, count + 1)
        return count / schedule.total

    def _move(self, call: str) -> None:
        assert self.phase in TRANSITIONS[call], f"`{call}` came in phase {self.phase.name}"
        self.phase = TRANSITIONS[call][self.phase]


def _counts_script_steps(policy: SharedLength, measured: ScriptLength) -> bool:
    """Whether the trainer's steps are known, so that its `global_step` can be the script's."""
    if not policy.is_as_script:
        return bool(policy.length.steps) and policy.length.batch.is_divisible
    return bool(measured.steps) and measured.batch.limit != "groups"


def comes_from(trainer: Any, package: str) -> bool:
    """Whether the trainer's class, or one of its bases, is from this package."""
    return any(kind.__module__.startswith(f"{package}.") for kind in type(trainer).__mro__)


def has_stopped(callback: Any, waited: int, patience: int) -> bool:
    """Whether early stopping had ended an earlier incarnation. It would act only an epoch later."""
    has_waited = waited >= max(1, patience)
    if has_waited:
        name = type(callback).__name__
        warn(f"{name} has stopped this learner; not_resumed.add({name!r}) lets it continue")
    return has_waited


@cache
def _warn_if_untested(package: str, version: str) -> None:
    first, last = TESTED_VERSIONS[package]
    minor_version = tuple(map(int, re.findall(r"\d+", version)[:2]))
    if not first <= minor_version <= last:
        tested = " to ".join(f"{major}.{minor}" for major, minor in (first, last))
        warn(
            f"{package} {version} is outside the tested versions, {tested}; if restarts, "
            "evaluations or checkpoints fail, use one of those"
        )
