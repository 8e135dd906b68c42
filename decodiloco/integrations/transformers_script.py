"""What changes in a `transformers.Trainer` when the learners of a run share its length.

`global_step` counts this learner's steps. `epoch` and the schedule follow the run, and `max_steps`
is an estimate that `global_step` reaches with the final model.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from transformers.trainer_utils import has_length

from decodiloco.integrations.length import ScriptLength
from decodiloco.integrations.rates import FollowedSchedule, followable
from decodiloco.integrations.script import ScriptSession, report_loss
from decodiloco.integrations.script_run import join_script
from decodiloco.integrations.trl import compare_reference, run_defaults
from decodiloco.learner.tensors.user_model import UserModel, as_optimizers
from decodiloco.process.launch import Launch


class SharedTrainer:
    """The part of a `TransformersLearner` without a config."""

    session: ScriptSession

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._defaults = run_defaults(trainer)
        self._schedules: list[FollowedSchedule] = []
        self._start = 0, 0.0  # step and progress of this incarnation
        trainer._evaluate = partial(self._evaluate, trainer._evaluate)
        trainer._maybe_log_save_evaluate = partial(self._merged, trainer._maybe_log_save_evaluate)
        if (launch := Launch.read()).role == "sibling":  # each deletes its older checkpoints
            folder = Path(trainer.args.output_dir, f"learner-{launch.learner}")
            trainer._get_output_dir = lambda trial: str(folder)

    def watch_scheduler(self) -> None:
        """Call it before a checkpoint is loaded into the scheduler."""
        self._schedules = [*map(FollowedSchedule, followable([self._trainer.lr_scheduler]))]

    def join(
        self, learner: str | None, optimizer: Any, loader: Any, data: ScriptLength
    ) -> ScriptSession:
        trainer, steps = self._trainer, self._trainer.state.max_steps
        accumulated = trainer.args.gradient_accumulation_steps
        length = data.for_steps(steps, accumulated, len(loader) if has_length(loader) else 0)
        if not self._schedules:
            self.watch_scheduler()
        for schedule in self._schedules:
            schedule.total = steps
        trained = UserModel(trainer.model_wrapped, as_optimizers(optimizer), {}, None)
        joined = join_script(None, learner, trained, length, defaults=self._defaults)
        self.session = ScriptSession(*joined, trained)
        compare_reference(joined[0].opened, self._defaults)
        self.session.warn_if_resumed(trainer.state.global_step)
        self._start = -1, 0.0
        return self.session

    def before_step(self) -> None:
        for schedule in self._schedules:
            schedule.follow(self.session.progress)

    def after_step(self, epoch: int) -> None:
        trainer, control = self._trainer, self._trainer.control
        self.set_place()
        control.should_epoch_stop |= self.session.is_epoch_over(epoch)
        if self.session.finished and trainer.args.eval_strategy != "epoch":
            control.should_evaluate = trainer.eval_dataset is not None

    def set_place(self) -> None:
        state, progress = self._trainer.state, self.session.progress
        state.epoch = progress * self.session.length.epochs
        steps, gained = state.global_step - self._start[0], progress - self._start[1]
        if self._start[0] < 0 or gained < 0:  # a later end turns the progress back
            self._start = state.global_step, progress
        elif gained:
            state.max_steps = state.global_step + math.ceil(steps * (1 - progress) / gained)
        state.max_steps = max(state.max_steps, state.global_step + 1)
        if self.session.finished:
            state.max_steps = max(1, state.global_step)
        for callback in self._trainer.callback_handler.callbacks:
            if (bar := getattr(callback, "training_bar", None)) is not None:
                bar.total = state.max_steps

    def _merged(self, log_save_evaluate: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """One merge for both, so that the best checkpoint has the weights that were the best."""
        control = self._trainer.control
        is_needed = control.should_evaluate or control.should_save
        with self.session.merged_weights() if is_needed else nullcontext():
            log_save_evaluate(*args, **kwargs)

    def _evaluate(self, evaluate: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with self.session.merged_weights() as report:
            metrics = evaluate(*args, **kwargs)
            if "eval_reward" in metrics:  # the loss of a policy gradient is noise around zero
                report(-metrics["eval_reward"])
            else:
                report_loss(metrics, report, "eval_loss")
        return metrics
