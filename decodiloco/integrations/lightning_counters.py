"""Reads and sets the counters of Lightning's loops, for a restart and for a divided batch."""

from __future__ import annotations

import math
from typing import Any

from decodiloco.integrations.progress import TrainerCounters
from decodiloco.session.policy import SharedLength


class DividedSteps:
    """Counts the other learners' batches as done, so that `batch_idx` means what it does alone."""

    def __init__(self) -> None:
        """Starts before any batch. Of each step's batches, this learner will train only some."""
        self.scale = 1.0  # all batches of the current step, over those that this learner trains
        self.is_repeat = False  # this step has the last one's number, as in an extended run
        self._left_out = 0  # other learners' batches, to jump over after this step's first
        self.is_due_by_end = True  # whether the script alone validates in the rest of this epoch
        self._is_first = True  # this process has had no batch yet
        self._batches_reached = 0  # the script's batches up to the end of the last one here
        self._unread = 0  # batches of earlier epochs that the script has left early
        self._owes_validation = False  # one was due after a batch of another learner

    def before_batch(self, trainer: Any, shared: SharedLength | None) -> None:
        """Sets Lightning's batch counters to the number that the next batch has alone.

        Learners divide the script's batches, so the counters jump over those of the others.
        `shared` knows how far the run is; it is None if the trainer counts only its own steps.
        """
        if shared is None:
            return
        batches = trainer.fit_loop.epoch_loop.batch_progress
        step_batches = trainer.accumulate_grad_batches
        length = epoch_length(trainer)
        if self._is_first and length:  # an estimate, since the run knows only of whole steps
            self._unread = shared.position.cut_steps * step_batches
        epoch_start = trainer.current_epoch * length - self._unread  # in the script's batches
        done = batches.current.ready  # in this epoch
        is_within_step = done % step_batches != 0
        if is_within_step:
            done += self._left_out
            self._left_out = 0
        else:
            done = self._begin_step(trainer, shared, done, epoch_start)
        total = epoch_start + done
        set_count(batches.current, done)
        set_count(batches.total, total)
        trainer.fit_loop._data_fetcher.fetched = done  # it ends the epoch at the loader's length
        if not self.is_repeat:
            self._note_validations(trainer, shared, epoch_start, total)

    def _begin_step(self, trainer: Any, shared: SharedLength, done: int, epoch_start: int) -> int:
        """Moves to the run's next step, and decides how many of its batches this learner trains.

        `done` is Lightning's count of batches in this epoch, and `epoch_start` the script's batches
        before the epoch. Returns the new value for `done`.
        """
        step_batches: int = trainer.accumulate_grad_batches
        length = epoch_length(trainer)
        step = shared.position.step_in_epoch(
            trainer.current_epoch, math.ceil(length / step_batches)
        )
        begins_epoch = not (done or self._is_first)
        if begins_epoch and not shared.length.batch.is_divisible:
            step = 0  # hooks test `batch_idx` for an epoch's first batch
        self._is_first = False
        done = max(0, step) * step_batches
        count = min(step_batches, length - done) if length else step_batches  # the last is short
        own = shared.take_batches(count)
        self._left_out = count - own
        self.scale = count / own
        self.is_repeat = epoch_start + done + count == self._batches_reached
        return done

    def _note_validations(
        self, trainer: Any, shared: SharedLength, epoch_start: int, total: int
    ) -> None:
        """Notes whether the batch counter's jump to `total` has passed a due validation.

        It also notes whether another one is due in the rest of the epoch. `total` and `epoch_start`
        count the script's batches from the start of the training.
        """
        # Lightning counts the batches between validations by epoch, or else from the start.
        origin = epoch_start if trainer.check_val_every_n_epoch else 0
        period = trainer.val_check_batch
        before = max(0, self._batches_reached - origin)
        now = total - origin
        # A multiple of the period lies between two counts if their quotients differ.
        self._owes_validation = bool(period) and before // period < now // period
        self._batches_reached = total + 1
        length = epoch_length(trainer)
        has_periodic_epochs = length and period
        if shared.is_as_script and has_periodic_epochs:  # not in runs of release 0.6 or earlier
            epoch_end = epoch_start + length - origin
            self.is_due_by_end = now // period < epoch_end // period

    def note_cut(self, trainer: Any) -> None:
        """Notes that the script has left the epoch at this batch, which counts as done."""
        ready = trainer.fit_loop.epoch_loop.batch_progress.current.ready
        self._unread += epoch_length(trainer) - ready

    def take_validation(self) -> bool:
        """Whether a validation was due after another learner's batch. It says so only once."""
        is_owed = self._owes_validation
        self._owes_validation = False
        return is_owed


def epoch_length(trainer: Any) -> int:
    """The batches of an epoch; 0 for a stream."""
    return 0 if trainer.num_training_batches == float("inf") else int(trainer.num_training_batches)


def read_counters(trainer: Any) -> TrainerCounters:
    """The trainer's place. Between two epochs, no batch of the next one is done."""
    epochs = trainer.fit_loop.epoch_progress.current
    loop = trainer.fit_loop.epoch_loop
    batches = loop.batch_progress.current.processed if epochs.started > epochs.processed else 0
    others = trainer.global_step, loop.batch_progress.total.processed, loop._batches_that_stepped
    return TrainerCounters(epochs.processed, batches, epoch_length(trainer), others)


def write_counters(trainer: Any, counters: TrainerCounters) -> None:
    """Sets the trainer's counters as at the start of an epoch.

    Lightning's own restart would repeat or skip hooks, so it is turned off.
    """
    fit = trainer.fit_loop
    loop = trainer.fit_loop.epoch_loop
    steps, batches, loop._batches_that_stepped = counters.others  # as `read_counters` saved them
    set_epochs(trainer, counters.epochs)
    set_count(loop.batch_progress.total, batches)
    set_steps(trainer, steps)
    fit._restarting = False
    loop.restarting = False


def set_steps(trainer: Any, steps: int) -> None:
    """Sets `global_step`."""
    loop = trainer.fit_loop.epoch_loop
    set_count(loop.automatic_optimization.optim_progress.optimizer.step.total, steps)
    set_count(loop.manual_optimization.optim_step_progress.total, steps)


def set_epochs(trainer: Any, count: int) -> None:
    """Sets `current_epoch`."""
    set_count(trainer.fit_loop.epoch_progress.total, count)
    set_count(trainer.fit_loop.epoch_progress.current, count)


def set_count(tracker: Any, count: int) -> None:
    """Sets all fields of one of Lightning's progress trackers: ready, started, and so on."""
    tracker.load_state_dict(dict.fromkeys(tracker.state_dict(), count))
