"""Makes a `transformers.Trainer` a learner."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from decodiloco.config import Config
from decodiloco.integrations.data import DataSource, ResumableBatches
from decodiloco.integrations.progress import advance_schedule, split_cursor, tokens_in
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.session import Session, join
from decodiloco.learner.step_hook import Loss
from decodiloco.open_run import open_run
from streams.errors import AskedWrongly


class TransformersLearner(TrainerCallback):  # type: ignore[misc]  # mypy skips this extra
    """Opens the run if necessary, joins it, and stops the trainer at its end or on SIGTERM.

        trainer.add_callback(TransformersLearner(trainer, "run.toml", "a"))

    Data, `global_step` and learning rate continue from the cursor. `data` replaces the trainer's
    loader; for it and `use_state`, see `ResumableBatches`. Callbacks see neither batches, losses
    nor errors, so this one wraps three methods of `trainer`.
    """

    session: Session
    _batches: ResumableBatches

    def __init__(
        self,
        trainer: Any,
        config: Path | str | Config,
        learner: str | None = None,
        *,
        data: DataSource | None = None,
        use_state: bool = False,
        count_tokens: Callable[[Any], int] = tokens_in,
    ) -> None:
        self._trainer, self._config, self._learner = trainer, config, learner
        self._data, self._use_state, self._count_tokens = data, use_state, count_tokens
        self._exits = ExitStack()
        self._tokens = 0
        self._loss: Loss = 0.0
        self._leave: LeaveReason | None = None
        trainer.train = partial(self._train, trainer.train)
        trainer.get_batch_samples = partial(self._get_batch_samples, trainer.get_batch_samples)
        trainer.training_step = partial(self._training_step, trainer.training_step)

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        self._exits.close()  # `auto_find_batch_size` begins again after an error
        self._tokens, self._loss, self._leave = 0, 0.0, None
        model = self._trainer.model_wrapped
        open_run(self._config, model, exist_ok=True)
        session = join(self._config, self._learner, model, given["optimizer"])
        self.session = self._exits.enter_context(session)
        state.global_step, cursor = split_cursor(session.cursor)
        # The trainer divides its logged loss and speed by the steps since these.
        self._trainer._globalstep_last_logged = state.global_step
        self._trainer._initial_global_step = state.global_step
        advance_schedule(given["lr_scheduler"], state.global_step)
        data = given["train_dataloader"] if self._data is None else self._data
        self._batches = ResumableBatches(data, session.slot, cursor, self._use_state)
        control.should_training_stop = session.finished or state.global_step >= state.max_steps
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._on_sigterm)
            self._exits.callback(signal.signal, signal.SIGTERM, signal.SIG_DFL)

    def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        if not self._trainer.accelerator.optimizer_step_was_skipped:
            cursor = {"steps": state.global_step, "data": self._batches.cursor}
            self.session.step(self._tokens, self._loss, cursor, self._leave)
        self._tokens, self._loss = 0, 0.0
        if self.session.finished or self.session.leave_reason:
            control.should_training_stop = True

    def _train(self, train: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self not in self._trainer.callback_handler.callbacks:
            raise AskedWrongly("pass the TransformersLearner to trainer.add_callback")
        with self._exits:
            return train(*args, **kwargs)

    def _get_batch_samples(self, get: Callable[..., Any], _: Any, *args: Any) -> Any:
        """The trainer checks `should_training_stop` only after a step, so it gets no batch."""
        return get(iter(()) if self._trainer.control.should_training_stop else self._batches, *args)

    def _training_step(self, step: Callable[..., Any], model: Any, batch: Any, *args: Any) -> Any:
        self._tokens += self._count_tokens(batch)
        share = step(model, batch, *args)  # the shares of a step add up to its mean loss
        self._loss = self._loss + share.detach().float()
        return share

    def _on_sigterm(self, *_: object) -> None:
        self._leave = "preempted"
