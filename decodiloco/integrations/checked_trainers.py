"""Shortens a trainer for `up --check`, and tells a `Trial` what it does, alone and in a run."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from decodiloco.learner.tensors.user_model import UserModel, as_optimizers
from decodiloco.session.check.shortening import EPOCHS, PERIOD, STEPS
from decodiloco.session.check.trial import CANNOT_RUN_ALONE, Trial
from streams.errors import UsageError

SCHEDULES = {
    "eval_strategy": "eval_steps",
    "save_strategy": "save_steps",
    "logging_strategy": "logging_steps",
}


def check_transformers(trainer: Any, shares_length: bool, state: dict[str, Any]) -> None:
    """Prepares a `transformers.Trainer` for `up --check`, which compares short trial runs.

    It limits the training to a few steps, and adds a callback that records them in a `Trial`. What
    the trainer does after each epoch, it then does every few steps. Call it before `train`. Raises
    UsageError unless the trainer `shares_length` with other learners, since only such a script also
    runs alone.
    """
    from transformers import TrainerCallback

    if not shares_length:
        raise UsageError(CANNOT_RUN_ALONE)
    args = trainer.args
    args.max_steps = min(STEPS, args.max_steps) if args.max_steps > 0 else STEPS
    args.push_to_hub = False
    for strategy_name, period_name in SCHEDULES.items():
        strategy = getattr(args, strategy_name)
        if strategy in ("epoch", "steps"):
            setattr(args, strategy_name, type(strategy)("steps"))
            setattr(args, period_name, PERIOD)

    class Hooks(TrainerCallback):  # type: ignore[misc]  # mypy skips this extra
        def on_train_begin(self, *_: Any, **given: Any) -> None:
            optimizers = as_optimizers(given["optimizer"])
            trained = UserModel(trainer.model, optimizers, registered=state)
            self.steps = _TrainerSteps(trained, trainer.callback_handler.callbacks)

        def on_step_begin(self, args: Any, trainer_state: Any, *_: Any, **given: Any) -> None:
            self.steps.begin(trainer_state.global_step, trainer_state.max_steps)

        def on_optimizer_step(self, args: Any, trainer_state: Any, *_: Any, **given: Any) -> None:
            self.steps.note_step(trainer_state.global_step + 1)

        def on_evaluate(self, *_: Any, **given: Any) -> None:
            if hasattr(self, "steps"):
                self.steps.trial.note_evaluation()

        def on_train_end(self, *_: Any, **given: Any) -> None:
            self.steps.trial.end_loop(is_complete=True)

    trainer.add_callback(Hooks())


def check_lightning(
    trainer: Any, callback_types: Any, shares_length: bool, trained: Callable[[], UserModel]
) -> None:
    """Prepares a Lightning trainer for `up --check`, which compares short trial runs.

    It limits the training to a few steps, and adds a callback that records them in a `Trial`. Call
    it in `setup`. `callback_types` is Lightning's module `callbacks`. Raises UsageError unless the
    trainer `shares_length` with other learners, since only such a script also runs alone.
    """
    if not shares_length:
        raise UsageError(CANNOT_RUN_ALONE)
    _shorten_lightning(trainer, callback_types)
    steps: _TrainerSteps | None = None  # from the first batch on, when the optimizers exist

    def on_batch_start(*_: Any) -> None:
        nonlocal steps
        if steps is None:
            steps = _TrainerSteps(trained(), trainer.callbacks)
        steps.begin(trainer.global_step, trainer.estimated_stepping_batches)

    def before_step(*_: Any) -> None:
        assert steps is not None
        steps.note_step(trainer.global_step + 1)

    def on_validation_end(*_: Any) -> None:
        if steps is not None:
            steps.trial.note_evaluation()

    def on_end(*_: Any) -> None:
        if steps is not None:
            steps.trial.end_loop(is_complete=True)

    hooks = callback_types.LambdaCallback(
        on_train_batch_start=on_batch_start,
        on_before_optimizer_step=before_step,
        on_validation_end=on_validation_end,
        on_train_end=on_end,
    )
    trainer.callbacks = [*trainer.callbacks, hooks]


def _shorten_lightning(trainer: Any, callback_types: Any) -> None:
    """Limits the trainer to a few short epochs, with a validation after each."""
    loop = trainer.fit_loop
    epochs = min(EPOCHS, loop.max_epochs) if (loop.max_epochs or 0) > 0 else EPOCHS
    batches = math.ceil(STEPS / epochs) * trainer.accumulate_grad_batches
    loop.max_epochs = epochs
    if loop.min_epochs:
        loop.min_epochs = min(epochs, loop.min_epochs)
    if loop.max_steps > STEPS:
        loop.epoch_loop.max_steps = STEPS
    limit = trainer.limit_train_batches  # a float is a fraction of the loader
    is_short_enough = isinstance(limit, int) and limit < batches
    if not is_short_enough:
        trainer.limit_train_batches = batches
    trainer.check_val_every_n_epoch = 1
    trainer.val_check_interval = 1.0
    for callback in trainer.checkpoint_callbacks:
        if isinstance(callback, callback_types.ModelCheckpoint):
            callback._every_n_train_steps = min(PERIOD, callback._every_n_train_steps)


class _TrainerSteps:
    """The calls of a `Trial` for both trainers."""

    def __init__(self, trained: UserModel, callbacks: list[Any]) -> None:
        self.trial = Trial(trained, is_trainer=True)
        self._roots = {type(callback).__name__: callback for callback in callbacks}
        self._roots[type(trained.module).__name__] = trained.module
        self._paced_step = -1

    def begin(self, step: int, steps: float) -> None:
        """Tells the trial that a batch of this step begins, of `steps` in all."""
        self.trial.begin_loop(step, self._roots)
        if step > self._paced_step:
            self._paced_step = step
            self.trial.pace(step, min(STEPS, steps))

    def note_step(self, number: int) -> None:
        self.trial.note_step(number, number, 0, None)
