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
        self.is_repeat = False  # it is ahead of the run, and has had this step's numbers before
        self._reached = 0  # the most batches that it has counted
        self._owes_validation = False  # one was due after a batch of another learner

    def begin_step(self, trainer: Any, policy: SharedLength | None) -> None:
        """Call it before each batch."""
        batches, size = trainer.fit_loop.epoch_loop.batch_progress, trainer.accumulate_grad_batches
        if policy is None or batches.current.ready % size:
            return
        epoch, length = trainer.current_epoch, epoch_length(trainer)
        step, steps = policy.steps_done, math.ceil(length / size)
        if length:  # only the final model ends the last epoch
            step = step * policy.length.steps // policy.run_steps - epoch * steps
            step = max(0, min(step, steps - (2 if epoch + 1 >= policy.length.epochs else 1)))
        count = min(size, length - step * size) if length else size
        own, before = policy.take_batches(count), epoch * length
        done, self.scale = step * size + count - own, count / own
        set_count(batches.current, done)
        set_count(batches.total, before + done)
        trainer.fit_loop._data_fetcher.fetched = done  # it ends the epoch at the loader's length
        origin, every = before if trainer.check_val_every_n_epoch else 0, trainer.val_check_batch
        passed = max(0, self._reached - origin), before + done - origin
        self._owes_validation = bool(every) and passed[0] // every < passed[1] // every
        self.is_repeat, self._reached = before + done + own == self._reached, before + done + own
        if own < count:  # Lightning does so in the first batch of a step
            trainer.optimizers[0].zero_grad()

    def take_validation(self) -> bool:
        is_owed, self._owes_validation = self._owes_validation, False
        return is_owed


def epoch_length(trainer: Any) -> int:
    return 0 if trainer.num_training_batches == float("inf") else int(trainer.num_training_batches)


def read_counters(trainer: Any) -> TrainerCounters:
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
    loop = trainer.fit_loop.epoch_loop
    set_count(loop.automatic_optimization.optim_progress.optimizer.step.total, steps)
    set_count(loop.manual_optimization.optim_step_progress.total, steps)


def set_epochs(trainer: Any, count: int) -> None:
    set_count(trainer.fit_loop.epoch_progress.total, count)
    set_count(trainer.fit_loop.epoch_progress.current, count)


def set_count(tracker: Any, count: int) -> None:
    tracker.load_state_dict(dict.fromkeys(tracker.state_dict(), count))
