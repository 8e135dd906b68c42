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
        """Sets up a trainer's state as a learner, before it has joined a run.

        Without a `config`, the run is the launcher's, whose learners divide the script's epochs or
        steps (its length) between them. With one, each learner trains the whole length.
        """
        self.phase = Phase.ALONE if is_alone(config) else Phase.IDLE
        self.shares_length = config is None
        self.exits = ExitStack()  # undoes all that one training has started
        self.schedules: dict[Any, FollowedSchedule] = {}  # by scheduler, what keeps it with the run
        # For each schedule that is stepped by epochs, the epochs between two of its steps.
        self.epoch_periods: dict[FollowedSchedule, int] = {}
        self.epochs_max = sys.maxsize  # the trainer's own limit, which may be above its length
        self.leave: LeaveReason | None = None  # if set, the next reported step leaves the run
        self._shared_length: SharedLength | None = None  # this learner's part of the script's work
        # The same object, but only if the trainer's `global_step` can count all learners' steps.
        self.shared_steps: SharedLength | None = None
        self._config = config
        self._learner = learner
        self._score_metric = ""  # the metric that is recorded in place of a loss
        self._new_epoch: int | None = None  # an epoch that has begun, until its first batch
        if self.phase is not Phase.ALONE:
            # Loader workers must survive a stop signal, and may start before the join.
            shield_workers()

    @property
    def has_joined(self) -> bool:
        return self.phase not in (Phase.ALONE, Phase.IDLE, Phase.PREPARED)

    @property
    def starts_at_checkpoint(self) -> bool:
        """Whether the data begins at the trainer's counters, since the run has no cursor for it."""
        return not (self.shares_length or self.progress.steps or self.progress.data)

    @property
    def reports_at_once(self) -> bool:
        """Whether a step is reported before the evaluation and checkpoint that follow it.

        They depend on it if it ends a shared epoch, or brings the final model. Otherwise the report
        comes after them, so that its cursor has all state that the step has caused.
        """
        return self.shares_length or self.session.clock.closing

    @property
    def outlasts_script(self) -> bool:
        """Whether this learner has more steps than the script, as in a run with a later end."""
        shared = self._shared_length
        return shared is not None and shared.position.total > shared.length.steps

    @property
    def has_cut_epochs(self) -> bool:
        """Whether the script has left an epoch of a shared length early."""
        return self._shared_length is not None and self._shared_length.position.has_cuts

    @property
    def script_epochs(self) -> float:
        """The epochs of a shared length that are done. One that was cut counts as whole."""
        progress = self.session.progress
        if self._shared_length is not None and self.has_cut_epochs:
            position = self._shared_length.position
            progress += position.cut_batches / position.total
        return min(progress * self.session.length.epochs, self.epochs_max)

    def has_had_all_epochs(self, done: int) -> bool:
        """Whether the training is over after `done` epochs, for learners that share its length.

        A script that leaves epochs early gets there before the run's last step, and then the
        trainer's own limit decides. A run that was extended goes on beyond the script's epochs.
        """
        if self.has_cut_epochs:
            return done >= self.epochs_max
        length = self.session.length
        if not length.batches:  # a stream has no epochs
            return False
        return done >= length.epochs and not self.outlasts_script

    def run_alone(self, trained: UserModel) -> Session:
        """A session without a run, which shows the progress given to `alone.advance`."""
        self.alone = AloneMember(trained.optimizers, ScriptLength())
        return Session(trained, OwnLength(self.alone))

    def follow(self, schedulers: Sequence[Any]) -> None:
        """Lets these schedulers follow a shared length. Call it before they load a checkpoint."""
        if self.shares_length:
            self.schedules = {
                scheduler: FollowedSchedule(scheduler) for scheduler in followable(schedulers)
            }

    def prepare(self, trainer: Any, progress: TrainerProgress) -> None:
        """Starts a call of the trainer's `train` or `fit`, before the learner joins the run.

        `progress` saves the trainer's state with each step, for a restart. Raises UsageError for
        state that it cannot save, and warns of an untested version of the trainer's package.
        """
        self._enter_phase_after("prepare")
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
        """Joins the run, which it creates if necessary, and reads where the trainer resumes.

        Without a config, the learners of the launcher's run divide the script's work. `measure`
        then gives the script's length, and `defaults` the settings of a new run. `score` names the
        greater-is-better metric by which the trainer picks its best model, if it has one.
        """

        def weight_sums() -> list[float]:
            """The sum of each parameter, to see whether the join replaces a checkpoint's."""
            tensors = trained.module.parameters() if has_checkpoint else ()
            return [float(local_tensor(tensor).detach().float().sum()) for tensor in tensors]

        sums_before = weight_sums()
        if self._config is None:
            if score:
                defaults = {**(defaults or {}), "evaluates_reward": True}
            length = measure()
            shared = join_script(None, self._learner, trained, length, defaults=defaults)
            # A run that was created to compare losses cannot switch to a score.
            self._score_metric = score if shared.member.opened.evaluates_reward else ""
            criterion = None
            if self._score_metric:
                criterion = Criterion(self._score_metric, greater_is_better=True)
            session = Session(trained, shared, criterion=criterion)
            shared.schedules = self.schedules.values()
            self._shared_length = shared
            self.shared_steps = shared if _counts_script_steps(shared, length) else None
        else:
            open_run(self._config, trained.module, exist_ok=True)
            module = trained.module
            optimizers = trained.optimizers
            session = join(
                self._config, self._learner, module, optimizers, state=trained.registered
            )
        self.session = self.exits.enter_context(session)
        self._enter_phase_after("join")
        if weight_sums() != sums_before:
            warn(
                "training continues from the run's weights, not from those of the trainer's "
                "checkpoint; to train those, create a new run"
            )
        self.progress.read(session.cursor)
        return session

    def watch(self, optimizers: Collection[Any]) -> None:
        """Hooks these optimizers, so that `note_step` is called when one has changed the weights.

        A step that a gradient scaler skips does not count. Nor does one outside the phase
        COMPUTING, which is that of a second optimizer or of a tuner.
        """
        skipped = SkippedSteps()

        def after_step(optimizer: Any, *_: object) -> None:
            if not skipped.is_skipped(optimizer) and self.phase is Phase.COMPUTING:
                self.note_step()

        for optimizer in optimizers:
            self.exits.enter_context(optimizer.register_step_post_hook(after_step))

    def resume(self, counters: TrainerCounters, checkpoint_steps: int) -> TrainerCounters:
        """Restores the trainer's saved state, and returns the epoch and batch at which it goes on.

        Those are the given `counters`, unless learners share the script's length: then they are
        reset, since the run's progress decides the epoch. `checkpoint_steps` is the step of a
        checkpoint that the trainer has loaded by itself, which gets a warning.
        """
        self._enter_phase_after("resume")
        self.progress.restore()
        if not self.shares_length:
            return counters
        self.session.warn_if_resumed(checkpoint_steps)
        return counters._replace(epochs=0, batches=0)

    def resume_steps(self, own: int, periods: Sequence[int | None]) -> int:
        """The `global_step` at which the trainer resumes: the run's, or else its `own`.

        It is the run's if that number counts the steps of all learners. The trainer evaluates or
        saves at the multiples of `periods`, which the tracker of the position is told here.
        """
        if self.shared_steps is None:
            return own
        active_periods = tuple(int(period) for period in periods if period)
        run_view = self.shared_steps.hear()
        position = self.shared_steps.tracker.send(events.Resumed(active_periods, run_view))
        return position.step

    def begin(self, restores: bool) -> None:
        """Starts to train, after the trainer's start hooks have run.

        Those hooks may reset state that was restored for a restart; with `restores` it is loaded
        again.
        """
        self._enter_phase_after("begin")
        if self._shared_length is not None:
            # From here on, notice stop signals that the script's own handlers get.
            self.exits.enter_context(self._shared_length.stages.training())
        if restores:
            self.progress.restore()
        self.progress.check()

    def next_epoch(self, done: int) -> int:
        """As `begin_epoch`, for a trainer whose schedulers may go by epochs."""
        self._new_epoch = self.begin_epoch(done)
        return self._new_epoch

    def begin_epoch(self, done: int) -> int:
        """Begins an epoch, and returns its number in the script, from 0.

        `done` is how many epochs this learner has ended itself. If learners share the script's
        length, the run may be further.
        """
        shared = self._shared_epochs
        if shared is None:
            return self.session.next_epoch(done)
        position = shared.tracker.send(events.EpochBegun())
        # A learner that joins later needs these counts to number its epochs as this one.
        shared.report.note_counts(position, reads_ahead=False, totals=())
        return min(position.epoch, self.epochs_max - 1)

    def end_epoch(self, is_cut: bool) -> None:
        """Ends an epoch, which `is_cut` if the script has left it before its last batch.

        It only matters if learners share the script's epochs. A script that cuts epochs never
        reaches its planned steps, so the training is finished here after its last epoch. Call it
        before the epoch's last evaluation and save, which may need the final model.
        """
        shared = self._shared_epochs
        if shared is None:
            return
        position = shared.tracker.send(events.EpochEnded(is_cut))
        if is_cut:
            shared.taken_rows.clear()  # no step follows on these batches
        if is_cut and position.own_fraction < 1:  # the other learners make some of the steps
            warn(
                "the script leaves an epoch early, but each learner makes only some of the steps, "
                "so its epochs may be longer than they are alone; pass split_batches=True, or "
                "compare the trainer's batch_idx or state.epoch with >="
            )
        if position.has_cuts and position.epochs_done >= self.epochs_max:
            shared.tracker.send(events.LastBatchTaken())
            self.finish()

    def before_batch(self) -> None:
        """Prepares the next batch: restores the learner's own weights, and sets the schedules.

        An evaluation may have left the merged weights in the model. A learner that makes only some
        of the script's steps has its learning-rate schedules moved to the run's progress.
        """
        self._enter_phase_after("before_batch")
        self.session.resume_training(begins_epoch=self._new_epoch is not None)
        shared = self._shared_length
        position = shared.position if shared else None
        # A learner that has made every step of the script has its schedulers in the right place.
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
        self._enter_phase_after("note_step")

    def skip_step(self) -> None:
        """Counts a step that a gradient scaler has skipped, as the trainer does alone."""
        if self._shared_length is not None:
            self._shared_length.skip_step()
            if self._shared_length.position.is_over:
                self.finish()

    def finish(self) -> None:
        """Waits for the final model when a trainer with a shared length stops."""
        if self._shared_length is not None and self.has_joined:
            self.session.finish()

    def report(
        self, tokens: int, loss: Loss, steps: int, data: Any, counters: TrainerCounters
    ) -> None:
        """Sends step number `steps`, with a cursor of the data's cursor and the trainer's state."""
        self._enter_phase_after("report")
        self.progress.steps = steps
        self.session.step(tokens, loss, self.progress.cursor(data, counters), self.leave)

    def merged_weights(self) -> AbstractContextManager[Any]:
        """A block for evaluations and checkpoints. Only a shared length gets merged weights."""
        return self.session.merged_weights() if self.shares_length else nullcontext()

    def report_loss(self, metrics: Mapping[str, Any], loss_name: str) -> None:
        """Reports an evaluation's result to the run. Call it within `merged_weights`.

        Of the `metrics` it takes the one that picks the best model if that is a score. Otherwise it
        takes `loss_name`, or else the shortest name that contains "loss".
        """
        if not self.shares_length:
            return
        name = self._score_metric or loss_name
        losses = []
        if not self._score_metric:
            losses = [metric for metric in metrics if "loss" in metric.lower()]
        key = name if name in metrics else min(losses, key=len, default=None)
        if key is None:
            warn(f"the run gets no validation loss: the evaluation has no metric like {name}")
            return
        with self.session.merged_weights() as report:
            report(float(metrics[key]), name)

    @property
    def _shared_epochs(self) -> SharedLength | None:
        """The shared length whose position follows the trainer's epochs, if there is one."""
        shared = self._shared_length
        if shared is None:
            return None
        return shared if shared.is_as_script and shared.position.total else None

    def _progress_of(self, schedule: FollowedSchedule) -> float:
        """How far this learning-rate schedule should be, from 0 to 1: usually as far as the run.

        Once the script has left an epoch early, its epochs are ahead of its steps, and may be more
        than were planned. A schedule that is stepped by epochs then follows the epochs.
        """
        goes_by_cut_epochs = self.has_cut_epochs and schedule in self.epoch_periods
        if self._shared_length is None or not goes_by_cut_epochs:
            return self.session.progress
        epoch = min(self._shared_length.position.epoch, self.epochs_max - 1)
        scheduler_steps = epoch // self.epoch_periods[schedule]
        schedule.total = max(schedule.total, scheduler_steps + 1)
        return scheduler_steps / schedule.total

    def _enter_phase_after(self, call: str) -> None:
        assert self.phase in TRANSITIONS[call], f"`{call}` came in phase {self.phase.name}"
        self.phase = TRANSITIONS[call][self.phase]


def _counts_script_steps(shared: SharedLength, measured: ScriptLength) -> bool:
    """Whether the trainer's steps are known, so that its `global_step` can be the script's."""
    if not shared.is_as_script:
        return bool(shared.length.steps) and shared.length.batch.is_divisible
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
    """Warns if a trainer's package is older or newer than those that we test with."""
    first, last = TESTED_VERSIONS[package]
    minor_version = tuple(map(int, re.findall(r"\d+", version)[:2]))
    if not first <= minor_version <= last:
        tested = " to ".join(f"{major}.{minor}" for major, minor in (first, last))
        warn(
            f"{package} {version} is outside the tested versions, {tested}; if restarts, "
            "evaluations or checkpoints fail, use one of those"
        )
