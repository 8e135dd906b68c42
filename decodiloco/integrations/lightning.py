"""Makes a Lightning `Trainer` a learner: translates its hooks for the `TrainerDriver`.

With a shared length, epochs and schedules follow the run, and `global_step` if the batch can be
divided. Lightning has two packages with distinct classes, so neither is imported at the top.
"""

from __future__ import annotations

import math
import sys
from collections import ChainMap
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Self

import torch
from torch import nn

from decodiloco.config import Config
from decodiloco.errors import warn
from decodiloco.integrations.driver import Phase, TrainerDriver, has_stopped
from decodiloco.integrations.lightning_callbacks import name_beside, state_of, why_not_resumable
from decodiloco.integrations.lightning_counters import (
    DividedSteps,
    epoch_length,
    read_counters,
    set_count,
    set_epochs,
    set_steps,
    write_counters,
)
from decodiloco.integrations.lightning_data import BatchFeed
from decodiloco.integrations.lightning_loggers import silence_sibling_loggers
from decodiloco.integrations.lightning_parts import (
    PACKAGES,
    automatic_schedulers,
    import_for,
    model_checkpoints,
    schedulers_of,
)
from decodiloco.integrations.progress import Schedule, StatePart, TrainerCounters, TrainerProgress
from decodiloco.learner.step_hook import MicroBatches
from decodiloco.learner.tensors.user_model import UserModel, as_optimizers
from decodiloco.process.launch import Launch
from decodiloco.session.alone import LateLoader
from decodiloco.session.data.data_order import DataSource
from decodiloco.session.data.length import measure_data, tokens_in
from decodiloco.session.machine.length import ScriptLength
from decodiloco.session.machine.parts import ScriptBatch
from decodiloco.session.session import Session
from streams.errors import UsageError


class _EitherCallback:
    """A script may import Lightning after this module, so each new instance settles the bases."""

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        if not any(map(sys.modules.get, PACKAGES)):
            import_module(PACKAGES[0] if find_spec("lightning") else PACKAGES[1])
        _derive_from_callbacks()
        for package in filter(sys.modules.get, PACKAGES):
            silence_sibling_loggers(package, _shares_length)
        return super().__new__(cls)


class LightningLearner(_EitherCallback):
    """Creates the run if necessary, joins it, and stops the trainer at its end.

        Trainer(callbacks=[LightningLearner()]).fit(module, loader)

    Without `config`, the run is the launcher's. Its learners then share the trainer's epochs or
    steps, and validations and checkpoints are of the merged weights. With one, each learner keeps
    the trainer's own length and schedule, and `fit` needs `batches(loader)`. With neither config
    nor launcher, it trains alone. It is a `Callback` of `lightning` or of `pytorch_lightning`.
    Learners divide the gradient accumulation, and with `split_batches` also the rows of a batch.

    Data, epochs, schedules and the state of callbacks continue from the cursor. State that cannot
    is refused, unless its class name is in the set `not_resumed`. `model` is the part of the
    LightningModule that the run trains: pass it to keep the tensor names that the model has
    without Lightning.
    """

    session: Session
    _unreported: MicroBatches  # of the step that is not reported yet
    _divided: DividedSteps
    _step_before_batch: int  # the trainer's `global_step`
    _is_in_batch = False  # still so at an epoch's end if `on_train_batch_start` has returned -1
    _resumed_batches: int  # of the epoch that a restart continues, until that begins

    def __init__(
        self,
        config: Path | str | Config | None = None,
        learner: str | None = None,
        *,
        model: nn.Module | None = None,
        count_tokens: Callable[[Any], int] = tokens_in,
        split_batches: bool = False,
    ) -> None:
        self._split_batches = split_batches
        self.not_resumed: set[str] = set()
        self.state: dict[str, Any] = {}  # as for `decodiloco.join`
        self._driver = TrainerDriver(config, learner)
        self._model = model
        self._count_tokens = count_tokens
        self._trainer: Any = None
        self._feed: BatchFeed | None = None
        self._monitored: dict[str, float] = {}  # the metrics that schedulers and callbacks read
        self._cursor: Any = None  # the data's position after the batch that was trained last

    def batches(self, data: DataSource, use_state: bool = False) -> Iterable[Any]:
        """What to pass to `fit` or return from `train_dataloader`; see `ResumableBatches`."""
        if self._driver.phase is Phase.ALONE:
            return data if isinstance(data, Iterable) else LateLoader(data)
        self._feed = BatchFeed(data, use_state, self._data_position)
        return self._feed

    def setup(self, trainer: Any, module: Any, stage: str) -> None:
        self._trainer = trainer
        if Launch.read().check and stage == "fit":
            from decodiloco.integrations.checked_trainers import check_lightning

            callback_types = import_for(trainer, "callbacks")
            check_lightning(trainer, callback_types, self._driver.shares_length, self._trained)

    def on_fit_start(self, trainer: Any, module: Any) -> None:
        """Checks that all state can be resumed, wraps Lightning's loops, and joins if it can.

        With a checkpoint to load, the join comes later. Without a run (phase ALONE) it does nothing
        but provide a session.
        """
        driver = self._driver
        callbacks = import_for(trainer, "callbacks")
        self._divided = DividedSteps()
        if driver.phase is Phase.ALONE:
            self.session = driver.run_alone(self._trained())
            return
        driver.exits.close()  # an earlier fit may have failed before our `on_exception`
        schedulers = schedulers_of(trainer, module)
        parts = [StatePart("callback_metrics", lambda: self._monitored, self._load_monitored)]
        parts += [state_of(callback, callbacks) for callback in trainer.callbacks]
        schedule = Schedule(trainer.optimizers, schedulers)
        progress = TrainerProgress(schedule, parts, self.not_resumed)
        for callback in trainer.callbacks:
            if why := why_not_resumable(callback, callbacks):
                progress.refuse(type(callback).__name__, why)
        driver.prepare(trainer, progress)
        driver.follow(schedulers)
        self._wrap_loops(trainer)
        if not (trainer.ckpt_path or trainer.strategy.restore_checkpoint_after_setup):
            self._join()

    def on_sanity_check_start(self, *_: Any) -> None:
        self._join()

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        """Notes the data's position for a restart, and lets the schedules follow the run."""
        if self._driver.has_joined:
            self._step_before_batch = trainer.global_step
            self._is_in_batch = True
            if self._feed is not None:
                self._cursor = self._feed.take_cursor()
            self._driver.before_batch()

    def on_before_backward(self, trainer: Any, module: Any, loss: torch.Tensor) -> None:
        """Scales the gradient up, since Lightning divides by the batches of all learners."""
        scale = self._divided.scale
        if scale != 1:
            loss.register_hook(partial(torch.mul, other=scale))  # type: ignore[no-untyped-call]  # torch

    def on_train_batch_end(
        self, trainer: Any, module: Any, outputs: Any, batch: Any, index: int
    ) -> None:
        """Counts the batch's tokens and loss. After a step, moves the trainer on with the run.

        The driver's phase is STEPPED if an optimizer has changed the weights. If learners share the
        script's length, `global_step` and the epoch's end then follow the whole run.
        """
        driver = self._driver
        if driver.phase is Phase.ALONE:
            batches = trainer.num_training_batches * trainer.max_epochs  # negative without an end
            by_batches = (trainer.fit_loop.total_batch_idx + 1) / batches
            by_steps = trainer.global_step / trainer.max_steps  # negative without a limit
            driver.alone.advance(max(0, by_batches, by_steps))
            return
        self._is_in_batch = False
        loss = (outputs or {}).get("loss")
        if loss is not None:  # Lightning has divided it by the accumulation
            self._unreported.add(self._count_tokens(batch), loss * trainer.accumulate_grad_batches)
        elif not module.automatic_optimization:  # a manual step need not return its loss
            self._unreported.add(self._count_tokens(batch), float("nan"))
        if driver.phase is Phase.COMPUTING and trainer.global_step != self._step_before_batch:
            self._unreported = MicroBatches()  # a scaler skipped the step
            driver.skip_step()
            self._stop_at_end()
        has_stepped = driver.phase is Phase.STEPPED
        driver.after_batch()
        if driver.reports_at_once:
            self._report_step()
        if has_stepped and driver.shared_steps:
            set_steps(trainer, driver.shared_steps.position.step)
        if has_stepped and driver.shares_length:
            if self.session.finished or self.session.is_epoch_over(trainer.current_epoch):
                trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = True
            self._extend_max_steps()

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        """Notes the metrics that schedulers and callbacks monitor, to save them for a restart.

        After a restart, an epoch may end and read them before the next validation.
        """
        if self._driver.has_joined and not trainer.sanity_checking:
            readers = (*trainer.lr_scheduler_configs, *trainer.callbacks)
            names = [getattr(reader, "monitor", None) for reader in readers]
            metrics = trainer.callback_metrics.items()
            self._monitored = {name: float(value) for name, value in metrics if name in names}

    def on_train_end(self, *_: Any) -> None:
        self._driver.finish()
        self._driver.exits.close()

    on_fit_end = on_train_end  # the only call if there is nothing to train

    def on_exception(self, trainer: Any, module: Any, error: BaseException) -> None:
        """Leaves the run: as preempted after SIGTERM, and otherwise with the error."""
        with self._driver.exits.pop_all() as exits:
            if trainer.received_sigterm and self._driver.has_joined:
                self._report_step()
                self.session.leave("preempted")
            exits.__exit__(type(error), error, error.__traceback__)

    def _wrap_loops(self, trainer: Any) -> None:
        """Wraps the methods of Lightning's loops for which it has no hook."""
        fit = trainer.fit_loop
        batches = fit.epoch_loop
        # No hook runs between the loading of a checkpoint and the loop's test of its counters.
        self._wrap(fit, "run", self._run_fit_loop)
        # None runs between the reset of the batch counter and its first use.
        self._wrap(batches, "reset", self._begin_batches)
        # None runs after the plateau schedulers of a step, or of an epoch.
        self._wrap(batches, "on_advance_end", self._after_batch)
        self._wrap(fit, "on_advance_end", self._after_epoch)
        if not self._driver.shares_length:
            return
        # No hook can replace the loader that was passed to `fit`.
        self._wrap(fit._data_source, "dataloader", self._load_sharded)
        # No attribute demands a validation now, whatever `val_check_interval` is.
        self._wrap(batches, "_should_check_val_fx", self._is_validation_due)
        # Hooks get the metrics of training and validation mixed, and none follows the last one.
        self._wrap(batches.val_loop, "run", self._validate)
        # `on_save_checkpoint` comes too late; `trainer.save_checkpoint` may run within a step.
        for callback in model_checkpoints(trainer):
            self._wrap(callback, "_save_checkpoint", self._save)

    def _wrap(self, loop: Any, name: str, wrapper: Callable[..., Any]) -> None:
        """Until the training ends, calls `wrapper(method, ...)` in place of this method."""
        method = getattr(loop, name)

        def wrapped(*args: Any, **kwargs: Any) -> Any:
            is_tuning = self not in self._trainer.callbacks  # a tuner hides the callbacks
            return method(*args, **kwargs) if is_tuning else wrapper(method, *args, **kwargs)

        setattr(loop, name, wrapped)
        self._driver.exits.callback(delattr, loop, name)

    def _trained(self) -> UserModel:
        model = self._trainer.model if self._model is None else self._model
        return UserModel(model, as_optimizers(self._trainer.optimizers), registered=self.state)

    def _join(self) -> None:
        """Joins the run, unless that is done.

        It is called as soon as the checkpoint is loaded, so that a sanity check sees the run's
        weights.
        """
        trainer = self._trainer
        driver = self._driver
        if driver.phase is Phase.PREPARED:
            is_from_tuner = Path(trainer.ckpt_path or "").name.startswith(".")  # as .lr_find_*.ckpt
            has_checkpoint = bool(trainer.ckpt_path) and not is_from_tuner
            self.session = driver.join(self._trained(), self._measure_script, has_checkpoint)
            self._cursor = driver.progress.data
            self._unreported = MicroBatches()
            driver.watch(trainer.optimizers)

    def _measure_script(self) -> ScriptLength:
        """Measures how long the script trains alone, and how far learners can divide its batch.

        It also tells the driver the trainer's limit of epochs, and each schedule its length.
        """
        trainer = self._trainer
        self._set_up_data()
        if self._feed is None:
            raise UsageError("Lightning has nothing to train; remove the callback")
        data = measure_data(self._feed.data, self._count_tokens, self._split_batches)
        steps = trainer.estimated_stepping_batches
        steps = steps if 0 < steps < math.inf else 0
        has_known_length = epoch_length(trainer) or steps
        if not has_known_length and trainer.max_epochs != -1:  # -1 stands for no limit
            raise UsageError("the training data has no length; set max_steps, not max_epochs")
        if steps == trainer.max_steps:  # that limit counts the step of each optimizer
            steps = math.ceil(steps / len(trainer.optimizers))
        length = data.for_steps(steps, trainer.accumulate_grad_batches, epoch_length(trainer))
        if steps:
            self._set_schedule_lengths(steps, length.epochs)
        self._driver.epochs_max = trainer.max_epochs if trainer.max_epochs > 0 else sys.maxsize
        scheduled = import_for(trainer, "callbacks").GradientAccumulationScheduler
        is_scheduled = any(isinstance(callback, scheduled) for callback in trainer.callbacks)
        has_known_steps = steps and trainer.lightning_module.automatic_optimization
        if is_scheduled or not has_known_steps:
            return length._replace(batch=ScriptBatch(limit="groups"))  # batches must stay whole
        # Hooks test `batch_idx` for a step's first or last batch, so each learner takes both.
        least = min(2, trainer.accumulate_grad_batches)
        return length._replace(batch=length.batch._replace(batches_min=least))

    def _set_schedule_lengths(self, steps: int, epochs: float) -> None:
        """Tells each followed schedule how often Lightning would step it in the script alone."""
        for config in automatic_schedulers(self._trainer):
            if schedule := self._driver.schedules.get(config.scheduler):
                intervals = steps if config.interval == "step" else epochs
                schedule.total = intervals / config.frequency
                if config.interval == "epoch":
                    self._driver.epoch_periods[schedule] = config.frequency

    def _data_position(self) -> tuple[Session, Any] | None:
        """The session and the saved position in the data, from which the `BatchFeed` reads on.

        None if Lightning reads data for another purpose than training: for a tuner, which hides the
        callbacks, or to estimate the steps before the join.
        """
        if self._trainer is None:
            raise UsageError(
                "Lightning read the data before the learner joined; put the LightningLearner in "
                "`callbacks`"
            )
        is_training = self._driver.has_joined and self in self._trainer.callbacks
        return (self.session, self._cursor) if is_training else None

    def _run_fit_loop(self, run: Callable[[], None]) -> None:
        """Joins, moves the trainer to where it had stopped, and calls Lightning's `run`."""
        self._join()
        trainer = self._trainer
        driver = self._driver
        counters = self._resume_counters()
        self._resumed_batches = counters.batches
        if self._feed is None:
            warn("the data starts over after a restart; pass learner.batches(loader) to fit")
        elif driver.starts_at_checkpoint:
            self._feed.seek(counters)
        if driver.progress.steps:
            for stopper in trainer.early_stopping_callbacks:  # it may have fired before the restart
                waited = max(1, stopper.patience) if stopper.stopped_epoch else stopper.wait_count
                trainer.should_stop |= has_stopped(stopper, waited, stopper.patience)
        self._stop_at_end()
        self._begin_epoch(counters.epochs)
        self._keep_resumed_file()
        # First in line, it runs after every `on_train_start` and before any hook of the epoch.
        callback_types = import_for(trainer, "callbacks")
        first = callback_types.LambdaCallback(on_train_epoch_start=self._begin_training)
        trainer.callbacks = [first, *trainer.callbacks]
        try:
            run()
        finally:
            trainer.callbacks = [other for other in trainer.callbacks if other is not first]

    def _resume_counters(self) -> TrainerCounters:
        """Restores the trainer's state and counters, and returns the epoch and batch to go on at.

        They come from what the learner has saved with its last step (`progress`). Without that they
        come from the trainer's own checkpoint, or are zero.
        """
        trainer = self._trainer
        driver = self._driver
        progress = driver.progress
        checkpoint_steps = trainer.global_step
        if progress.counters and not progress.counters.others:
            progress.counters = None  # they lack Lightning's own, so another trainer wrote them
        counters = progress.counters or read_counters(trainer)  # those of a checkpoint, or zeros
        write_counters(trainer, counters)  # `train_dataloader` may read them
        self._set_up_data()
        counters = counters.scaled(epoch_length(trainer))
        if progress.counters is None and progress.steps:
            counters = self._resume_from_steps(progress.steps, counters.length)
        write_counters(trainer, counters)
        counters = driver.resume(counters, checkpoint_steps)
        if driver.shared_steps:
            savers = trainer.checkpoint_callbacks
            periods = [getattr(saver, "_every_n_train_steps", 0) for saver in savers]
            set_steps(trainer, driver.resume_steps(trainer.global_step, periods))
        return counters

    def _resume_from_steps(self, steps: int, epoch_batches: int) -> TrainerCounters:
        """Derives the counters from a number of `steps`, and steps the schedulers that far.

        This is for a learner that has saved no counters of Lightning, as an older release did.
        """
        accumulated = self._trainer.accumulate_grad_batches
        counters = TrainerCounters.after(steps, accumulated, epoch_batches)
        done = {"step": steps, "epoch": counters.epochs}
        configs = automatic_schedulers(self._trainer)
        counts = [done[config.interval] // config.frequency for config in configs]
        self._driver.progress.restore_from_counts(counts)
        # Lightning's own counters: `global_step`, all batches, and the batches that stepped.
        return counters._replace(others=(steps, steps * accumulated, steps))

    def _set_up_data(self) -> None:
        if self._feed is not None:
            self._feed.close()
        self._trainer.fit_loop._combined_loader = None  # what was read before the join
        self._trainer.fit_loop.setup_data()

    def _keep_resumed_file(self) -> None:
        """Keeps ModelCheckpoint from overwriting the checkpoint that the trainer has resumed."""
        if not self._trainer.ckpt_path:
            return
        beside = partial(name_beside, Path(self._trainer.ckpt_path).absolute())
        for callback in model_checkpoints(self._trainer):
            callback._enable_version_counter = True
            # No hook or option changes the name under which a checkpoint is saved.
            self._wrap(callback, "format_checkpoint_name", beside)

    def _begin_training(self, *_: Any) -> None:
        if self._driver.phase is Phase.RESUMED:
            self._driver.begin(restores=True)

    def _begin_epoch(self, done: int) -> None:
        if not self.session.finished:
            epoch = self._driver.next_epoch(done)
            set_epochs(self._trainer, epoch)
            self._extend_max_steps()

    def _extend_max_steps(self) -> None:
        """Raises `max_steps` by one if the trainer has reached it, but the run goes on."""
        loop = self._trainer.fit_loop.epoch_loop
        steps = self._trainer.global_step
        run_goes_on = self._driver.outlasts_script and not self.session.finished
        if run_goes_on and 0 <= loop.max_steps <= steps:
            loop.max_steps = steps + 1

    def _begin_batches(self, reset: Callable[[], None]) -> None:
        """Calls Lightning's `reset` of the batch counter, and sets it to where a restart goes on.

        The counter then jumps over the batches that other learners train.
        """
        reset()
        if self._resumed_batches:
            batches = self._trainer.fit_loop.epoch_loop.batch_progress
            set_count(batches.current, self._resumed_batches)
            self._resumed_batches = 0
            self._driver.progress.restore()  # the epoch's start hooks have run a second time
        self._divided.before_batch(self._trainer, self._driver.shared_steps)

    def _after_batch(self, validate: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Lets Lightning validate, and then reports the step, unless it ends the epoch.

        The report saves the trainer's state, so it comes after all that the step causes. Last, the
        batch counter jumps over the batches that other learners train.
        """
        validate(*args, **kwargs)
        trainer = self._trainer
        is_last = trainer.is_last_batch or trainer.fit_loop.batch_idx + 1 == epoch_length(trainer)
        if self._driver.phase is Phase.STEPPED and not is_last:
            self._report_step()
            if self.session.finished:
                validate(*args, **kwargs)  # as Lightning does before every early stop
        if not is_last:
            self._divided.before_batch(self._trainer, self._driver.shared_steps)

    def _after_epoch(self, end: Callable[[], None]) -> None:
        """Ends an epoch and reports its last step. Then begins the next one, or finishes.

        `end` is Lightning's own method. If a batch has begun but not ended, a hook has cut the
        epoch short.
        """
        self._driver.end_epoch(is_cut=self._is_in_batch)
        if self._is_in_batch and self._driver.has_cut_epochs:
            self._unreported = MicroBatches()  # Lightning drops their gradients
            self._divided.note_cut(self._trainer)
        self._is_in_batch = False
        end()
        self._report_step()
        if self._driver.has_had_all_epochs(self._trainer.current_epoch):
            self._driver.finish()
            return
        self._begin_epoch(self._trainer.current_epoch)

    def _report_step(self) -> None:
        """Reports the last step to the run, unless that is done."""
        if self._driver.phase is Phase.STEPPED:
            batches = self._unreported
            self._unreported = MicroBatches()
            steps = self._driver.progress.steps + 1  # not `global_step`: it counts each optimizer
            counters = read_counters(self._trainer)
            self._driver.report(batches.tokens, batches.loss, steps, self._cursor, counters)
            self._stop_at_end()

    def _stop_at_end(self) -> None:
        if self.session.finished:
            loop = self._trainer.fit_loop
            # Lightning would ignore `should_stop` below these.
            loop.min_epochs = None
            loop.epoch_loop.min_steps = None
            self._trainer.should_stop = True

    def _load_monitored(self, metrics: dict[str, float]) -> None:
        self._monitored = metrics
        tensors = {name: torch.tensor(value) for name, value in metrics.items()}
        self._trainer.callback_metrics.update(tensors)

    def _load_sharded(self, load: Callable[[], Any]) -> Any:
        """Loads the trainer's own loader, and wraps it so that learners shard its data."""
        loader = load()
        if isinstance(loader, BatchFeed):
            return loader
        combined = import_for(self._trainer, "utilities").CombinedLoader
        if isinstance(loader, combined | Mapping | Sequence):
            raise UsageError(
                f"a {type(loader).__name__} of loaders cannot be sharded between learners; train "
                "on one DataLoader, or pass learner.batches(function from the slot to an iterable)"
            )
        # Under several ranks, this adds the DistributedSampler.
        process = import_for(self._trainer, "trainer.connectors.data_connector")._process_dataloader
        states = import_for(self._trainer, "trainer.states")
        stage = states.TrainerFn.FITTING, states.RunningStage.TRAINING
        return self.batches(process(self._trainer, *stage, loader))

    def _is_validation_due(self, is_due: Callable[..., bool], *args: Any, **kwargs: Any) -> bool:
        """Whether to validate after this batch: if Lightning's `is_due` says so, or misses one.

        Lightning validates at certain batch numbers, but this learner trains only some batches. So
        it also validates if it has jumped over such a number, or if its epoch ends before one. It
        does not validate twice at a batch number that an extended run repeats.
        """
        trainer = self._trainer
        period_epochs = trainer.check_val_every_n_epoch  # None if it validates by batches
        is_due_epoch = period_epochs and (trainer.current_epoch + 1) % period_epochs == 0
        may_validate = self.session.finished or is_due_epoch
        was_skipped = self._divided.take_validation() and (may_validate or not period_epochs)
        is_due_by_end = self.session.finished or self._divided.is_due_by_end
        ends_epoch_early = trainer.is_last_batch and may_validate and is_due_by_end
        if is_due(*args, **kwargs) and not self._divided.is_repeat:
            return True
        return bool(trainer.enable_validation and (was_skipped or ends_epoch_early))

    def _validate(self, validate: Callable[[], Any]) -> Any:
        """Validates the merged weights, and reports the loss to the run."""
        if self._trainer.sanity_checking:
            return validate()
        with self._driver.merged_weights():
            results = validate()
            self._driver.report_loss(ChainMap(*results), "val_loss")
        return results

    def _save(self, save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Saves a checkpoint of the merged weights; of its own once the learner has left."""
        has_no_run = self._trainer.interrupted or self.session.has_left_early
        with nullcontext() if has_no_run else self._driver.merged_weights():
            save(*args, **kwargs)


def _derive_from_callbacks() -> None:
    """Makes `LightningLearner` a `Callback` of each package that the script has imported."""
    imported = [sys.modules[name].Callback for name in PACKAGES if sys.modules.get(name)]
    LightningLearner.__bases__ = _EitherCallback, *imported


_derive_from_callbacks()  # LightningCLI checks the class before it makes an instance


def _shares_length(trainer: Any) -> bool:
    """Whether the trainer is a learner of the launcher's run."""
    learners = [
        callback for callback in trainer.callbacks if isinstance(callback, LightningLearner)
    ]
    return any(callback._driver.shares_length for callback in learners)
