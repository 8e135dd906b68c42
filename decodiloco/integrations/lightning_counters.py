"""Reads and sets the counters of Lightning's loops, for a restart and for a divided batch."""

from __future__ import annotations

import math
from typing import Any

from decodiloco.integrations.progress import TrainerCounters
from decodiloco.session.policy import SharedLength


class DividedSteps:
    """Counts the other learners' batches as done, so that `batch_idx` means what it does alone."""

    def __init__(self) -> None:
        self.scale = 1.0  # all batches of the current step, over those that this learner trains
        self.is_repeat = False  # in a run that is longer than the script, steps share their numbers
        self._left_out = 0  # batches that it passes over after the first of this step
        self.is_due_by_end = True  # whether the script alone validates in the rest of this epoch
        self._is_first = True  # this incarnation has had no batch yet
        self._reached = 0  # the most batches that it has counted
        self._unread = 0  # batches of earlier epochs that the script has left early
        self._owes_validation = False  # one was due after a batch of another learner

    def before_batch(self, trainer: Any, policy: SharedLength | None) -> None:
        if policy is None:
            return
        batches, size = trainer.fit_loop.epoch_loop.batch_progress, trainer.accumulate_grad_batches
        epoch, length = trainer.current_epoch, epoch_length(trainer)
        if self._is_first and length:  # an estimate, since the run knows only of whole steps
            self._unread = policy.position.cut_steps * size
        start = epoch * length - self._unread  # the batches of the script before this epoch
        if (done := batches.current.ready) % size:
            done, self._left_out = done + self._left_out, 0
        else:
            step = policy.position.step_in_epoch(epoch, math.ceil(length / size))
            if not (done or policy.length.batch.is_divisible or self._is_first):
                step = 0  # hooks test `batch_idx` for an epoch's first batch
            self._is_first = False
            done = max(0, step) * size
            count = min(size, length - done) if length else size
            own = policy.take_batches(count)
            self._left_out, self.scale = count - own, count / own
            self.is_repeat = start + done + count == self._reached
        set_count(batches.current, done)
        set_count(batches.total, total := start + done)
        trainer.fit_loop._data_fetcher.fetched = done  # it ends the epoch at the loader's length
        origin = start if trainer.check_val_every_n_epoch else 0
        if not self.is_repeat:
            before, every = max(0, self._reached - origin), trainer.val_check_batch
            self._owes_validation = bool(every) and before // every < (total - origin) // every
            self._reached = total + 1
            if policy.is_as_script and length and every:
                end = start + length
                self.is_due_by_end = (total - origin) // every < (end - origin) // every

    def note_cut(self, trainer: Any) -> None:
        """The script has left the epoch at the current batch, which Lightning counts as done."""
        ready = trainer.fit_loop.epoch_loop.batch_progress.current.ready
        self._unread += epoch_length(trainer) - ready

    def take_validation(self) -> bool:
        is_owed, self._owes_validation = self._owes_validation, False
        return is_owed


def epoch_length(trainer: Any) -> int:
    return 0 if trainer.num_training_batches == float("inf") else int(trainer.num_training_batches)


def read_counters(trainer: Any) -> TrainerCounters:
    """Between two epochs, no batch of the next one is done."""
    epochs, loop = trainer.fit_loop.epoch_progress.current, trainer.fit_loop.epoch_loop
    batches = loop.batch_progress.current.processed if epochs.started > epochs.processed else 0
    others = trainer.global_step, loop.batch_progress.total.processed, loop._batches_that_stepped
    return TrainerCounters(epochs.processed, batches, epoch_length(trainer), others)


def write_counters(trainer: Any, at: TrainerCounters) -> None:
    """As at the start of an epoch. Lightning's own restart would repeat or skip hooks."""
    fit, loop = trainer.fit_loop, trainer.fit_loop.epoch_loop
    steps, batches, loop._batches_that_stepped = at.others
    set_epochs(trainer, at.epochs)
    set_count(loop.batch_progress.total, batches)
    set_steps(trainer, steps)
    fit._restarting = loop.restarting = False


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
    tracker.load_state_dict(dict.fromkeys(tracker.state_dict(), count))
