"""The step numbers of a `transformers.Trainer`, and the means that it computes from them.

With a shared length, `epoch` and `global_step` follow the run. In a trainer that generates,
`global_step` counts this learner's steps, and `max_steps` is an estimate that it reaches with the
final model.
"""

from __future__ import annotations

import math
from typing import Any

from transformers import ProgressCallback

from decodiloco.integrations.driver import TrainerDriver


class TrainerNumbers:
    """Writes `global_step`, `epoch` and `max_steps` into the trainer's `state`."""

    def __init__(self, trainer: Any, driver: TrainerDriver) -> None:
        self.first_step: int | None = None  # of this incarnation, if the trainer does not keep it
        self._trainer = trainer
        self._driver = driver
        self._pace_from = 0, 0.0  # a `global_step` of this incarnation, and the run's progress

    def begin(self, state: Any) -> None:
        """Sets the numbers of a shared length when the training begins."""
        self._pace_from = state.global_step, self._driver.session.progress
        self._follow_run(state)

    def set_origins(self, state: Any) -> None:
        """Sets the step and tokens from which the trainer computes its mean loss and its speed."""
        trainer = self._trainer
        trainer._globalstep_last_logged = state.global_step
        if hasattr(trainer, "_initial_global_step"):  # transformers 5.0 lacks it
            trainer._initial_global_step = state.global_step
            trainer._initial_num_input_tokens_seen = state.num_input_tokens_seen
        else:
            self.first_step = state.global_step

    def after_step(self, state: Any) -> int:
        """Makes `global_step` jump over the steps that other learners have made.

        The steps from which the trainer computes its mean loss and speed move along, so that those
        stay right. Returns how many numbers were skipped; -1 if the last one is repeated.
        """
        counted = state.global_step
        self._follow_run(state)
        skipped: int = state.global_step - counted
        self._trainer._globalstep_last_logged += skipped
        if self.first_step is None:
            self._trainer._initial_global_step += skipped
        else:
            self.first_step += skipped
        return skipped

    def correct_summary(self, state: Any, logs: Any) -> None:
        """Corrects the mean loss and speed in the final log of a trainer that was restarted.

        transformers 5.0 divides them by all steps, although it has measured only those since
        `first_step`.
        """
        if self.first_step is not None and "train_loss" in logs:
            steps = state.global_step - self.first_step
            logs["train_loss"] *= state.global_step / max(1, steps)
            for name in ("train_samples_per_second", "train_steps_per_second"):
                logs[name] = logs.get(name, 0) * steps / state.max_steps
            state.log_history[-1].update(logs)

    def _follow_run(self, state: Any) -> None:
        """Sets the trainer's epoch, step and last step from the progress of the whole run.

        If `global_step` counts only this learner's steps, it stays, and the last step is estimated.
        """
        session = self._driver.session
        shared = self._driver.shared_steps
        if not (shared and shared.position.is_as_alone):  # else `state.epoch` is exact already
            state.epoch = self._driver.script_epochs
        if shared is None:
            self._estimate_max_steps(state, session.progress)
            return
        state.max_steps = shared.position.end
        state.global_step = shared.position.step

    def _estimate_max_steps(self, state: Any, progress: float) -> None:
        """Sets `max_steps` to the step at which this learner will see the run end, at its pace."""
        session = self._driver.session
        first_step, first_progress = self._pace_from  # where the measurement of the pace began
        steps = state.global_step - first_step
        gained = progress - first_progress
        if gained < 0:  # the run was extended, which turns its progress back
            self._pace_from = state.global_step, progress
        elif gained:
            state.max_steps = state.global_step + math.ceil(steps * (1 - progress) / gained)
        state.max_steps = max(state.max_steps, state.global_step + 1)
        if session.finished:
            state.max_steps = max(1, state.global_step)
        # That estimate jumps, so the bar counts the script's own steps, as all learners make them.
        for callback in self._trainer.callback_handler.callbacks:
            if isinstance(callback, ProgressCallback) and callback.training_bar is not None:
                bar = callback.training_bar
                bar.update(int(progress * session.length.steps) - bar.n)
                callback.current_step = state.global_step  # so it adds no step itself
