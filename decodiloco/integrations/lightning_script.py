"""What changes in Lightning's `fit` when the learners of a run share its length.

`global_step` counts this learner's steps. Epochs and schedules follow the run.
"""

from __future__ import annotations

import math
from collections import ChainMap
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.trainer.connectors.data_connector import _process_dataloader
from lightning.pytorch.trainer.states import RunningStage, TrainerFn
from lightning.pytorch.utilities import CombinedLoader
from torch import nn

from decodiloco.integrations.length import ScriptLength
from decodiloco.integrations.lightning_feed import BatchFeed
from decodiloco.integrations.rates import FollowedSchedule, followable
from decodiloco.integrations.script import ScriptSession, report_loss
from decodiloco.integrations.script_run import join_script
from decodiloco.learner.tensors.user_model import UserModel, as_optimizers
from streams.errors import AskedWrongly


class SharedFit:
    """The part of a `LightningLearner` without a config. `wrap` replaces a method for this fit."""

    session: ScriptSession

    def __init__(
        self,
        trainer: Any,
        schedulers: Sequence[Any],
        wrap: Callable[[Any, str, Callable[..., Any]], None],
        feed_of: Callable[[Any], Iterable[Any]],
    ) -> None:
        self._trainer, self._feed_of = trainer, feed_of
        self._loop = trainer.fit_loop.epoch_loop
        self._schedules = {each: FollowedSchedule(each) for each in followable(schedulers)}
        self._skipped: int | None = None  # epochs, until the first batch of the next one
        wrap(trainer.fit_loop._data_source, "dataloader", self._load)
        wrap(self._loop, "_should_check_val_fx", self._is_validation_due)
        wrap(self._loop.val_loop, "run", self._validate)
        for each in trainer.checkpoint_callbacks:
            if isinstance(each, ModelCheckpoint):
                wrap(each, "_save_checkpoint", self._save)

    def join(
        self, learner: str | None, model: nn.Module, data: ScriptLength, epoch_batches: int
    ) -> ScriptSession:
        trainer = self._trainer
        steps = trainer.estimated_stepping_batches
        steps = steps if 0 < steps < math.inf else 0
        if not epoch_batches and not steps and trainer.max_epochs != -1:
            raise AskedWrongly("the training data has no length; set max_steps, not max_epochs")
        if steps == trainer.max_steps:  # Lightning counts the step of each optimizer
            steps = math.ceil(steps / len(trainer.optimizers))
        length = data.for_steps(steps, trainer.accumulate_grad_batches, epoch_batches)
        for each in trainer.lr_scheduler_configs * trainer.lightning_module.automatic_optimization:
            if steps and (schedule := self._schedules.get(each.scheduler)):
                schedule.total = (
                    steps if each.interval == "step" else length.epochs
                ) / each.frequency
        trained = UserModel(model, as_optimizers(trainer.optimizers), {}, None)
        self.session = ScriptSession(*join_script(None, learner, trained, length), trained)
        self.session.warn_if_resumed(trainer.global_step)
        return self.session

    def begin_epoch(self, done: int) -> int:
        """Returns the number of the next epoch."""
        epoch = self.session.next_epoch(done)
        self._skipped = epoch - self._trainer.current_epoch
        self._allow_a_step()
        return epoch

    def before_batch(self) -> None:
        for schedule in self._schedules.values():
            if self._skipped is not None and self.session.length.batches:
                schedule.begin_epoch(self._skipped)
            schedule.follow(self.session.progress)
        self._skipped = None

    def after_batch(self) -> None:
        for schedule in self._schedules.values() if self.session.length.batches else ():
            schedule.observe(self.session.length.batches, self.session.progress)

    def after_step(self) -> None:
        epoch = self._trainer.current_epoch
        if self.session.finished or self.session.is_epoch_over(epoch):
            self._loop.batch_progress.is_last_batch = True
        self._allow_a_step()

    def _allow_a_step(self) -> None:
        """A learner on its own reaches `max_steps` just before the last merges."""
        if not self.session.finished and 0 <= self._loop.max_steps <= self._trainer.global_step:
            self._loop.max_steps = self._trainer.global_step + 1

    def _load(self, load: Callable[[], Any]) -> Any:
        if isinstance(loader := load(), BatchFeed):
            return loader
        if isinstance(loader, CombinedLoader | Mapping | Sequence):
            raise AskedWrongly(
                f"a {type(loader).__name__} of loaders cannot be dealt to learners; train on one "
                "DataLoader, or pass learner.batches(function from the slot to an iterable) to fit"
            )
        # Under several ranks, this adds the DistributedSampler.
        stage = TrainerFn.FITTING, RunningStage.TRAINING
        return self._feed_of(_process_dataloader(self._trainer, *stage, loader))

    def _is_validation_due(self, is_due: Callable[..., bool], *args: Any) -> bool:
        """Lightning counts batches, and a shared epoch has fewer."""
        trainer, every = self._trainer, self._trainer.check_val_every_n_epoch
        has_turn = self.session.finished or (every and (trainer.current_epoch + 1) % every == 0)
        return is_due(*args) or bool(
            trainer.enable_validation and trainer.is_last_batch and has_turn
        )

    def _validate(self, validate: Callable[[], Any]) -> Any:
        if self._trainer.sanity_checking:
            return validate()
        with self.session.merged_weights() as report:
            results = validate()
            report_loss(ChainMap(*results), report, "val_loss")
        return results

    def _save(self, save: Callable[..., None], *args: Any) -> None:
        if self._trainer.interrupted or self.session.has_left_early:
            save(*args)
            return
        with self.session.merged_weights():
            save(*args)
