"""Makes a Lightning `Trainer` a learner."""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from lightning.pytorch import Callback
from torch import nn

from decodiloco.config import Config
from decodiloco.integrations.data import DataSource, ResumableBatches
from decodiloco.integrations.progress import advance_schedule, split_cursor, tokens_in
from decodiloco.learner.session import Session, join
from decodiloco.learner.step_hook import MicroBatches
from decodiloco.open_run import open_run
from streams.errors import AskedWrongly


class LightningLearner(Callback):  # type: ignore[misc]  # mypy skips this extra
    """Opens the run if necessary, joins it, and stops the trainer at its end.

        learner = LightningLearner("run.toml", "a")
        Trainer(callbacks=[learner]).fit(module, learner.batches(loader))

    Data and learning rates continue from the cursor. `model` is the part of the LightningModule
    that the run trains: pass it to keep the tensor names that the model has without Lightning.
    """

    session: Session

    def __init__(
        self,
        config: Path | str | Config,
        learner: str | None = None,
        *,
        model: nn.Module | None = None,
        count_tokens: Callable[[Any], int] = tokens_in,
    ) -> None:
        self._config, self._learner = config, learner
        self._model, self._count_tokens = model, count_tokens
        self._exits = ExitStack()
        self._feed: _BatchFeed | None = None
        self._pending = MicroBatches()
        self._has_stepped = False
        self._steps = self._steps_max = self._global_step = 0
        self._cursor: Any = None

    def batches(self, data: DataSource, use_state: bool = False) -> Iterable[Any]:
        """What to pass to `fit` or return from `train_dataloader`; see `ResumableBatches`."""

        def resume() -> ResumableBatches:
            if not hasattr(self, "session"):
                raise AskedWrongly(
                    "Lightning read the data before the learner joined; put the LightningLearner "
                    "in `callbacks`, and use max_steps instead of estimated_stepping_batches"
                )
            return ResumableBatches(data, self.session.slot, self._cursor, use_state)

        self._feed = _BatchFeed(data, resume)
        return self._feed

    def on_fit_start(self, trainer: Any, module: Any) -> None:
        model = trainer.model if self._model is None else self._model
        open_run(self._config, model, exist_ok=True)
        session = join(self._config, self._learner, model, trainer.optimizers)
        self.session = self._exits.enter_context(session)
        self._steps, self._cursor = split_cursor(session.cursor)
        for optimizer in trainer.optimizers:
            self._exits.enter_context(optimizer.register_step_post_hook(self._after_step))

    def on_train_start(self, trainer: Any, module: Any) -> None:
        if self._feed is None:
            message = "the data starts over after a restart; pass learner.batches(loader) to fit"
            warnings.warn(f"decodiloco: {message}", RuntimeWarning, stacklevel=1)
        passes = 0 if self._feed is None else self._feed.open().passes
        if module.automatic_optimization:
            self._steps_max = trainer.estimated_stepping_batches
            for each in trainer.lr_scheduler_configs:
                done = self._steps if each.interval == "step" else passes
                advance_schedule(each.scheduler, done // each.frequency)
        self._stop_at_end(trainer)

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        self._has_stepped, self._global_step = False, trainer.global_step
        if self._feed is not None:
            self._cursor = self._feed.take_cursor()

    def on_train_batch_end(
        self, trainer: Any, module: Any, outputs: Any, batch: Any, index: int
    ) -> None:
        loss = (outputs or {}).get("loss")
        if loss is not None:  # Lightning has divided it
            self._pending.add(self._count_tokens(batch), loss * trainer.accumulate_grad_batches)
        elif not module.automatic_optimization:
            self._pending.add(self._count_tokens(batch), float("nan"))
        if self._has_stepped:
            self._steps += 1
            cursor = {"steps": self._steps, "data": self._cursor}
            self.session.step(self._pending.tokens, self._pending.loss, cursor)
            self._stop_at_end(trainer)
        if self._has_stepped or trainer.global_step != self._global_step:  # or a scaler skipped
            self._pending, self._has_stepped = MicroBatches(), False

    def on_train_end(self, *_: Any) -> None:
        self._exits.close()

    on_fit_end = on_train_end  # the only call if there is nothing to train

    def on_exception(self, trainer: Any, module: Any, error: BaseException) -> None:
        if trainer.received_sigterm and hasattr(self, "session"):
            self.session.leave("preempted")
        self._exits.__exit__(type(error), error, error.__traceback__)

    def _after_step(self, *_: object) -> None:
        self._has_stepped = True

    def _stop_at_end(self, trainer: Any) -> None:
        """Lightning's own count of steps starts at 0 in every incarnation."""
        if self.session.finished or 0 < self._steps_max <= self._steps:
            trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = None
            trainer.should_stop = True


class _BatchFeed:
    """Lightning may read ahead, so each batch is kept with its cursor until it is trained."""

    def __init__(self, data: DataSource, resume: Callable[[], ResumableBatches]) -> None:
        self._data, self._resume = data, resume
        self._batches: ResumableBatches | None = None
        self._ahead: deque[tuple[Any, Any]] = deque()

    def open(self) -> ResumableBatches:
        if self._batches is None:
            self._batches = self._resume()
        return self._batches

    def take_cursor(self) -> Any:
        if not self._ahead:
            raise AskedWrongly("Lightning trains on other data; pass learner.batches(...) to fit")
        return self._ahead.popleft()[1]

    def __len__(self) -> int:
        loader: Any = self._data if isinstance(self._data, Iterable) else self.open().loader
        return len(loader)  # Lightning takes a TypeError for an endless stream

    def __iter__(self) -> Iterator[Any]:
        yield from [batch for batch, _ in self._ahead]
        batches = self.open()
        for batch in batches:
            if batch is not None:
                self._ahead.append((batch, batches.cursor))
                yield batch
