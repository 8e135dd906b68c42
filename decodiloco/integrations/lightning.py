"""Makes a Lightning `Trainer` a learner."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import BaseFinetuning, ModelCheckpoint, StochasticWeightAveraging
from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from decodiloco.config import Config
from decodiloco.integrations.data import DataSource, warn
from decodiloco.integrations.length import measure_data
from decodiloco.integrations.lightning_feed import BatchFeed
from decodiloco.integrations.lightning_script import SharedFit
from decodiloco.integrations.progress import (
    Schedule,
    StatePart,
    TrainerCounters,
    TrainerProgress,
    has_stopped,
    tokens_in,
    warn_if_replaced,
)
from decodiloco.learner.session import Session, join
from decodiloco.learner.step_hook import MicroBatches, SkippedSteps
from decodiloco.open_run import open_run
from streams.errors import AskedWrongly


class LightningLearner(Callback):  # type: ignore[misc]  # mypy skips this extra
    """Opens the run if necessary, joins it, and stops the trainer at its end.

        Trainer(callbacks=[LightningLearner()]).fit(module, loader)

    Without `config`, the run is the launcher's. Its learners then share the trainer's epochs or
    steps, and validations and checkpoints are of the merged weights. With one, each learner keeps
    the trainer's own length and schedule, and `fit` needs `batches(loader)`.

    Data, epochs, schedules and the state of callbacks continue from the cursor. State that cannot
    is refused, unless its class name is in the set `not_resumed`. `model` is the part of the
    LightningModule that the run trains: pass it to keep the tensor names that the model has
    without Lightning.
    """

    session: Session
    _progress: TrainerProgress

    def __init__(
        self,
        config: Path | str | Config | None = None,
        learner: str | None = None,
        *,
        model: nn.Module | None = None,
        count_tokens: Callable[[Any], int] = tokens_in,
    ) -> None:
        self.not_resumed: set[str] = set()
        self._config, self._learner = config, learner
        self._model, self._count_tokens = model, count_tokens
        self._exits = ExitStack()
        self._trainer: Any = None
        self._feed: BatchFeed | None = None
        self._pending = MicroBatches()
        self._monitored: dict[str, float] = {}
        self._has_joined = self._has_stepped = False
        self._global_step = self._resumed_batches = 0
        self._cursor: Any = None
        self._shared: SharedFit | None = None

    def batches(self, data: DataSource, use_state: bool = False) -> Iterable[Any]:
        """What to pass to `fit` or return from `train_dataloader`; see `ResumableBatches`."""
        self._feed = BatchFeed(data, use_state, self._data_position)
        return self._feed

    def setup(self, trainer: Any, module: Any, stage: str) -> None:
        self._trainer = trainer

    def on_fit_start(self, trainer: Any, module: Any) -> None:
        schedulers = [each.scheduler for each in trainer.lr_scheduler_configs]
        held = [each for each in vars(module).values() if isinstance(each, LRScheduler)]
        schedulers += [each for each in held if each not in schedulers]  # stepped by hand
        parts = [StatePart("callback_metrics", lambda: self._monitored, self._load_monitored)]
        parts += [_state_of(each) for each in trainer.callbacks]
        schedule = Schedule(trainer.optimizers, schedulers)
        self._progress = TrainerProgress(schedule, parts, self.not_resumed)
        for each in trainer.callbacks:
            if why := _why_not_resumable(each):
                self._progress.refuse(type(each).__name__, why)
        self._progress.check()
        # No hook runs between the loading of a checkpoint and the loop, or after a validation and
        # its plateau scheduler.
        fit, batches = trainer.fit_loop, trainer.fit_loop.epoch_loop
        self._wrap(fit, "run", self._run)
        self._wrap(fit, "on_run_start", self._start)
        self._wrap(batches, "reset", self._begin_batches)
        self._wrap(batches, "on_advance_end", self._after_batch)
        self._wrap(fit, "on_advance_end", self._after_batches)
        if self._config is None:
            self._shared = SharedFit(trainer, schedulers, self._wrap, self.batches)
        if not (trainer.ckpt_path or trainer.strategy.restore_checkpoint_after_setup):
            self._join()

    def on_sanity_check_start(self, *_: Any) -> None:
        self._join()

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        self._has_stepped, self._global_step = False, trainer.global_step
        if self._feed is not None:
            self._cursor = self._feed.take_cursor()
        if self._shared:
            self._shared.before_batch()

    def on_train_batch_end(
        self, trainer: Any, module: Any, outputs: Any, batch: Any, index: int
    ) -> None:
        loss = (outputs or {}).get("loss")
        if loss is not None:  # Lightning has divided it
            self._pending.add(self._count_tokens(batch), loss * trainer.accumulate_grad_batches)
        elif not module.automatic_optimization:
            self._pending.add(self._count_tokens(batch), float("nan"))
        if not self._has_stepped and trainer.global_step != self._global_step:
            self._pending = MicroBatches()  # a scaler skipped the step
        if self._shared:
            self._shared.after_batch()
        if self._shared and self._has_stepped:
            self._report()
            self._shared.after_step()
        elif self.session.clock.closing:  # so that the last checkpoint has the final parameters
            self._report()

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        """An epoch may end, and read these metrics, before the next validation."""
        if self._has_joined and not trainer.sanity_checking:
            readers = (*trainer.lr_scheduler_configs, *trainer.callbacks)
            names = [getattr(each, "monitor", None) for each in readers]
            metrics = trainer.callback_metrics.items()
            self._monitored = {name: float(value) for name, value in metrics if name in names}

    def on_train_end(self, *_: Any) -> None:
        self._exits.close()

    on_fit_end = on_train_end  # the only call if there is nothing to train

    def on_exception(self, trainer: Any, module: Any, error: BaseException) -> None:
        with self._exits.pop_all() as exits:
            if trainer.received_sigterm and self._has_joined:
                self._report()
                self.session.leave("preempted")
            exits.__exit__(type(error), error, error.__traceback__)

    def _wrap(self, loop: Any, name: str, wrapper: Callable[..., Any]) -> None:
        method = getattr(loop, name)

        def wrapped(*args: Any) -> Any:
            is_tuning = self not in self._trainer.callbacks  # a tuner hides the callbacks
            return (method if is_tuning else partial(wrapper, method))(*args)

        setattr(loop, name, wrapped)
        self._exits.callback(delattr, loop, name)

    def _join(self) -> None:
        if self._has_joined:
            return
        trainer, skipped = self._trainer, SkippedSteps()
        model = trainer.model if self._model is None else self._model
        is_own = not Path(trainer.ckpt_path or "").name.startswith(".")  # not a tuner's
        with warn_if_replaced(model, is_own and trainer.ckpt_path):
            if self._config is not None:
                open_run(self._config, model, exist_ok=True)
                session = join(self._config, self._learner, model, trainer.optimizers)
            else:
                self._set_up_data()
                if not (self._shared and self._feed):
                    raise AskedWrongly("Lightning has nothing to train; remove the callback")
                data = measure_data(self._feed.data, self._count_tokens)
                session = self._shared.join(self._learner, model, data, _length(trainer))
            self.session = self._exits.enter_context(session)
        self._has_joined, self._has_stepped, self._pending = True, False, MicroBatches()
        self._exits.callback(setattr, self, "_has_joined", False)
        self._progress.read(session.cursor)
        self._cursor = self._progress.data

        def after_step(optimizer: Any, *_: object) -> None:
            self._has_stepped |= not skipped.is_skipped(optimizer)

        for optimizer in trainer.optimizers:
            self._exits.enter_context(optimizer.register_step_post_hook(after_step))

    def _data_position(self) -> tuple[Session, Any] | None:
        """With the cursor; None for a tuner, and for an estimate of the steps before the join."""
        if self._trainer is None:
            raise AskedWrongly(
                "Lightning read the data before the learner joined; put the LightningLearner in "
                "`callbacks`"
            )
        is_training = self._has_joined and self in self._trainer.callbacks
        return (self.session, self._cursor) if is_training else None

    def _run(self, run: Callable[[], None]) -> None:
        self._join()
        trainer, progress = self._trainer, self._progress
        if progress.counters and not progress.counters.others:
            progress.counters = None  # another kind of trainer wrote them
        at = progress.counters or _read_counters(trainer)  # those of a checkpoint, or zeros
        _write_counters(trainer, at)  # `train_dataloader` may read them
        self._set_up_data()
        at = at.scaled(_length(trainer))
        if progress.counters is None and (steps := progress.steps):
            accumulated = trainer.accumulate_grad_batches
            at = TrainerCounters.after(steps, accumulated, at.length)
            at = at._replace(others=(steps, steps * accumulated, steps))
            done = {"step": steps, "epoch": at.epochs}
            configs = trainer.lr_scheduler_configs * trainer.lightning_module.automatic_optimization
            progress.restore_from_counts([done[one.interval] // one.frequency for one in configs])
        _write_counters(trainer, at)
        self._resumed_batches = 0 if self._shared else at.batches
        if self._feed is None:
            warn("the data starts over after a restart; pass learner.batches(loader) to fit")
        elif not (progress.steps or progress.data or self._shared):
            self._feed.seek(at)
        progress.restore()
        for each in trainer.early_stopping_callbacks if progress.steps else ():
            waited = max(1, each.patience) if each.stopped_epoch else each.wait_count
            trainer.should_stop |= has_stopped(each, waited, each.patience)
        self._stop_at_end()
        self._begin_shared_epoch(0)
        run()

    def _set_up_data(self) -> None:
        if self._feed is not None:
            self._feed.close()
        self._trainer.fit_loop._combined_loader = None  # what was read before the join
        self._trainer.fit_loop.setup_data()

    def _begin_shared_epoch(self, done: int) -> None:
        if self._shared and not self.session.finished:
            epoch, epochs = self._shared.begin_epoch(done), self._trainer.fit_loop.epoch_progress
            _set(epochs.total, epoch)
            _set(epochs.current, epoch)

    def _start(self, start: Callable[[], None]) -> None:
        start()
        self._progress.restore()
        self._progress.check()
        for each in self._trainer.checkpoint_callbacks:
            if self._trainer.ckpt_path and isinstance(each, ModelCheckpoint):
                each._enable_version_counter = True
                resumed, name = (
                    Path(self._trainer.ckpt_path).absolute(),
                    each.format_checkpoint_name,
                )
                each.format_checkpoint_name = partial(_name_beside, resumed, name)
                self._exits.callback(delattr, each, "format_checkpoint_name")

    def _begin_batches(self, reset: Callable[[], None]) -> None:
        reset()
        if self._resumed_batches:
            _set(self._trainer.fit_loop.epoch_loop.batch_progress.current, self._resumed_batches)
            self._resumed_batches = 0
            self._progress.restore()  # the hooks for the start of this epoch have run a second time

    def _after_batch(self, validate: Callable[..., None], *args: Any) -> None:
        """A step is reported when all that follows from it is done, so its cursor has all state."""
        validate(*args)
        trainer = self._trainer
        is_last = trainer.is_last_batch or trainer.fit_loop.batch_idx + 1 == _length(trainer)
        if self._has_stepped and not is_last:
            self._report()
            if self.session.finished:
                validate(*args)  # as Lightning does before every early stop

    def _after_batches(self, end: Callable[[], None]) -> None:
        end()
        self._report()
        self._begin_shared_epoch(self._trainer.current_epoch)

    def _report(self) -> None:
        if self._has_stepped:
            done, self._pending, self._has_stepped = self._pending, MicroBatches(), False
            self._progress.steps += 1
            cursor = self._progress.cursor(self._cursor, _read_counters(self._trainer))
            self.session.step(done.tokens, done.loss, cursor)
            self._stop_at_end()

    def _stop_at_end(self) -> None:
        if self.session.finished:
            loop = self._trainer.fit_loop
            loop.min_epochs = loop.epoch_loop.min_steps = None
            self._trainer.should_stop = True

    def _load_monitored(self, metrics: dict[str, float]) -> None:
        self._monitored = metrics
        self._trainer.callback_metrics.update({k: torch.tensor(v) for k, v in metrics.items()})


def _length(trainer: Any) -> int:
    return 0 if trainer.num_training_batches == float("inf") else int(trainer.num_training_batches)


def _read_counters(trainer: Any) -> TrainerCounters:
    epochs, loop = trainer.fit_loop.epoch_progress.current, trainer.fit_loop.epoch_loop
    batches = loop.batch_progress.current.processed if epochs.started > epochs.processed else 0
    others = trainer.global_step, loop.batch_progress.total.processed, loop._batches_that_stepped
    return TrainerCounters(epochs.processed, batches, _length(trainer), others)


def _write_counters(trainer: Any, at: TrainerCounters) -> None:
    """As at the start of an epoch. Lightning's own restart would repeat or skip hooks."""
    fit, loop = trainer.fit_loop, trainer.fit_loop.epoch_loop
    steps, batches, loop._batches_that_stepped = at.others
    _set(fit.epoch_progress.total, at.epochs)
    _set(fit.epoch_progress.current, at.epochs)
    _set(loop.batch_progress.total, batches)
    _set(loop.automatic_optimization.optim_progress.optimizer.step.total, steps)
    _set(loop.manual_optimization.optim_step_progress.total, steps)
    fit._restarting = loop.restarting = False


def _set(tracker: Any, count: int) -> None:
    tracker.load_state_dict(dict.fromkeys(tracker.state_dict(), count))


def _state_of(callback: Any) -> StatePart:
    def checkpoint_state() -> dict[str, Any]:
        state = dict(callback.state_dict())
        state.pop("dirpath", None)  # a logger makes one at each start, which would void the scores
        if callback.save_top_k == -1:  # the list grows, and only its best entry is ever used
            best, scores = callback.best_model_path, callback.best_k_models
            state["best_k_models"] = {best: scores[best]} if best in scores else {}
        return state

    get = checkpoint_state if isinstance(callback, ModelCheckpoint) else callback.state_dict
    return StatePart(type(callback).__name__, get, callback.load_state_dict)


def _why_not_resumable(callback: Any) -> str:
    if isinstance(callback, StochasticWeightAveraging):
        return "it holds a copy of the model"
    if type(callback).__name__ == "SpikeDetection":
        return "it cannot load its own state"
    if isinstance(callback, BaseFinetuning):
        return "it changes which parameters are trained"
    if type(callback).on_load_checkpoint is not Callback.on_load_checkpoint:
        return "it needs a whole checkpoint, in on_load_checkpoint"
    return ""


def _name_beside(resumed: Path, name: Callable[..., str], *args: Any, **given: Any) -> str:
    """ModelCheckpoint would write over its own last or best file, also over the resumed one."""
    path, later = name(*args, **given), {**given, "ver": (given.get("ver") or 0) + 1}
    return name(*args, **later) if Path(path).absolute() == resumed else path
