"""Makes a `transformers.Trainer` a learner: translates its hooks for the `TrainerDriver`.

Its batches, its step numbers and its files have modules of their own.
"""

from __future__ import annotations

import signal
import sys
from collections import ChainMap
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from transformers import EarlyStoppingCallback, TrainerCallback
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import has_length

from decodiloco.config import Config
from decodiloco.errors import warn
from decodiloco.integrations.driver import Phase, TrainerDriver, has_stopped
from decodiloco.integrations.progress import Schedule, StatePart, TrainerCounters, TrainerProgress
from decodiloco.integrations.transformers_batches import StepBatches
from decodiloco.integrations.transformers_files import TrainerFiles
from decodiloco.integrations.transformers_numbers import TrainerNumbers
from decodiloco.integrations.trl import Generations, run_defaults, state_of_trl
from decodiloco.learner.tensors.user_model import UserModel, as_optimizers
from decodiloco.process.launch import Launch
from decodiloco.process.signals import take_signal
from decodiloco.session.alone import endless
from decodiloco.session.data.data_order import DataSource, loader_of
from decodiloco.session.data.length import measure_data, tokens_in
from decodiloco.session.machine.length import ScriptLength
from decodiloco.session.machine.parts import ScriptBatch
from decodiloco.session.session import Session
from streams.errors import UsageError

_STATE_KEPT = ("best_metric", "best_global_step", "best_model_checkpoint", "num_input_tokens_seen")


class TransformersLearner(TrainerCallback):  # type: ignore[misc]  # mypy skips this extra
    """Creates the run if necessary, joins it, and stops the trainer at its end or on SIGTERM.

        trainer.add_callback(TransformersLearner(trainer))

    Without `config`, the run is the launcher's. Its learners then share the trainer's epochs or
    steps, and evaluations and checkpoints are of the merged weights. With one, each learner keeps
    the trainer's own length and schedule. With neither config nor launcher, it trains alone.
    Learners divide the gradient accumulation, and with `split_batches` also the rows of a batch.

    Data, `global_step`, epochs, the schedule and the state of callbacks continue from the cursor.
    State that cannot is refused, unless its class name is in the set `not_resumed`. `data` replaces
    the trainer's loader; for it and `use_state`, see `ResumableBatches`. Callbacks see neither
    batches, losses nor errors, so this one wraps methods of `trainer`.
    """

    session: Session
    _counters: TrainerCounters  # ours, since the trainer's own place begins anew at each start
    _script_epochs: int  # the trainer's own plan, before we change it

    def __init__(
        self,
        trainer: Any,
        config: Path | str | Config | None = None,
        learner: str | None = None,
        *,
        data: DataSource | None = None,
        use_state: bool = False,
        count_tokens: Callable[[Any], int] = tokens_in,
        split_batches: bool = False,
    ) -> None:
        self._split_batches = split_batches
        self._epoch_goes_on = False  # beyond the loader's length, since the run is longer
        self._is_within_epoch = False  # at the last end of the trainer's loop over its loader
        self._is_repeat = False  # the last step has not raised `global_step`
        self.not_resumed: set[str] = set()
        self.state: dict[str, Any] = {}  # as for `decodiloco.join`
        self._trainer = trainer
        self._driver = TrainerDriver(config, learner)
        self._numbers = TrainerNumbers(trainer, self._driver)
        self._files = TrainerFiles(trainer)
        self._data = data
        self._use_state = use_state
        self._starting = ExitStack()  # changes that last until the first epoch begins
        self._metrics: list[Any] | None = None  # of evaluations, while they see the merged weights
        self._schedule: Schedule | None = None
        if Launch.read().check:
            from decodiloco.integrations.checked_trainers import check_transformers

            check_transformers(trainer, self._driver.shares_length, self.state)
        if self._driver.phase is Phase.ALONE:
            if data is not None:  # no hook or attribute takes a loader
                self._wrap("get_batch_samples", partial(_read_from, endless(loader_of(data, 0))))
            return
        shares_length = self._driver.shares_length
        self._generations = Generations.of(trainer)
        self._defaults = run_defaults(trainer) if shares_length else None
        # A trainer that samples completions, as GRPO does, counts those and not its prompts.
        if self._generations and count_tokens is tokens_in:
            count_tokens = self._generations.limit if shares_length else self._generations.used
        self._step = StepBatches(trainer, count_tokens, generates=self._generations is not None)
        self._wrap_trainer()

    def _wrap_trainer(self) -> None:
        """Wraps the trainer's methods for which callbacks have no hook."""
        trainer = self._trainer
        # No hook gets an error, or the checkpoint that training resumes from.
        self._wrap("train", self._train)
        # The number of epochs is a local variable, and its argument also stretches the schedule.
        self._wrap("set_initial_training_values", self._plan_epochs)
        # No hook runs between the scheduler's creation and the loading of a checkpoint into it.
        self._wrap("create_scheduler", self._create_scheduler)
        # No hook can supply batches, and none sees a batch or its loss.
        self._wrap("get_batch_samples", self._get_batch_samples)
        self._wrap("training_step", self._step.training_step)
        # Hooks only follow an evaluation and a checkpoint, and none runs if neither is due.
        self._wrap("_maybe_log_save_evaluate", self._evaluate_and_report)
        # `should_save` cannot prevent one: save_strategy="best" sets it after the last hook.
        self._wrap("_save_checkpoint", self._save)
        launch = Launch.read()
        if launch.stage_file:  # so a launcher has started it, perhaps with further learners
            # No hook runs between the last evaluation and the loading of the best checkpoint.
            self._wrap("_load_best_model", partial(self._files.load_best, Path(launch.stage_file)))
        if self._driver.shares_length and launch.role == "sibling":
            # Learners beside the main one get their own folder, since each deletes its older
            # checkpoints. Changing `args.output_dir` would move other files too.
            folder = Path(trainer.args.output_dir, f"learner-{launch.learner}")
            trainer._get_output_dir = lambda trial: str(folder)
            _silence_trackers(trainer)

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Joins the run, and moves the trainer to the step, data and state where it had stopped.

        It also makes SIGTERM leave the run as preempted. Without a run (phase ALONE) it only
        provides a session.
        """
        trainer = self._trainer
        handler = self._trainer.callback_handler
        driver = self._driver
        optimizer = given["optimizer"]
        loader = given["train_dataloader"]
        trained = UserModel(trainer.model_wrapped, as_optimizers(optimizer), registered=self.state)
        if driver.phase is Phase.ALONE:
            self.session = driver.run_alone(trained)
            return
        # First in line, so that the others see the right `state.epoch`.
        handler.callbacks = [self, *(other for other in handler.callbacks if other is not self)]
        stateful = [other for other in handler.callbacks if isinstance(other, ExportableState)]
        parts = [_state_of(owner) for owner in (state, *stateful)] + state_of_trl(trainer)
        # A subclass may create its scheduler without `create_scheduler`, which we have wrapped.
        schedule = self._schedule or self._follow_scheduler(planned_steps=0)
        driver.prepare(trainer, TrainerProgress(schedule, parts, self.not_resumed))
        measure = partial(self._measure_script, loader)
        is_resumed = bool(self._files.resumed)
        self.session = driver.join(
            trained, measure, is_resumed, self._defaults, self._score_metric()
        )
        if trainer.accelerator.scaler is not None:
            driver.watch([optimizer.optimizer])
        # Scale the gradient of this learner's batches up to a whole step. No hook runs before it
        # is clipped, so `backward` is wrapped.
        if driver.shared_steps:
            accelerator = trainer.accelerator
            backward = trainer.accelerator.backward
            accelerator.backward = partial(self._step.backward, backward)
            driver.exits.callback(setattr, accelerator, "backward", backward)
        if driver.shared_steps and driver.shared_steps.is_as_script:
            handler.call_event = partial(self._call_event, handler.call_event)
            driver.exits.callback(delattr, handler, "call_event")
        self._resume(args, state, loader)
        control.should_training_stop = self.session.finished or self._is_at_limit(state)
        for callback in stateful:
            if isinstance(callback, EarlyStoppingCallback):
                waited = callback.early_stopping_patience_counter
                patience = callback.early_stopping_patience
                control.should_training_stop |= has_stopped(callback, waited, patience)
        self._files.note_earlier_checkpoints(args, state, driver.shares_length)
        if take_signal(signal.SIGTERM, lambda *_: setattr(driver, "leave", "preempted")):
            driver.exits.callback(signal.signal, signal.SIGTERM, signal.SIG_DFL)
        self._numbers.set_origins(state)
        if args.eval_on_start:
            self._starting.enter_context(self._merged_weights())

    def on_epoch_begin(self, *_: Any, **given: Any) -> None:
        self._starting.close()

    def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Notes the step, and lets `global_step`, logs and the epoch's end follow the run.

        If learners share the script's length, `global_step` jumps over the steps of the others. The
        driver's phase stays other than STEPPED if a gradient scaler has skipped the step.
        """
        driver = self._driver
        accelerator = self._trainer.accelerator
        if driver.phase is Phase.ALONE:
            driver.alone.advance(state.global_step / state.max_steps)
            return
        self._set_counters(state, self._counters)
        control.should_epoch_stop |= self._has_read_epoch  # a restart may have begun within it
        if accelerator.scaler is None and not accelerator.optimizer_step_was_skipped:
            driver.note_step()  # with a scaler, only the optimizer's hook can tell
        if driver.phase is not Phase.STEPPED:
            self._step.clear()
            driver.skip_step()
        if driver.reports_at_once:
            self._report_step()
        if driver.shares_length:
            skipped = self._numbers.after_step(state)
            self._is_repeat = skipped < 0  # in an extended run, steps can share a number
            if args.logging_strategy == "steps":  # also if the jump has passed a logging step
                control.should_log |= state.global_step % state.logging_steps <= skipped
            control.should_epoch_stop |= self.session.is_epoch_over(self._counters.epochs)
            if self.session.finished and args.eval_strategy != "epoch":
                control.should_evaluate = self._trainer.eval_dataset is not None

    def on_epoch_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Ends the epoch, unless only the trainer's loader has ended and the run's goes on.

        That happens in a run that was extended beyond the script's length. An epoch that a callback
        stops before its last batch counts as cut.
        """
        if control.should_training_stop:  # so its last evaluation and save have the final model
            self._driver.finish()
        if self._driver.has_joined and control.should_epoch_stop:  # else training stops within it
            self._epoch_goes_on = self._needs_more_batches(control)
            if not (self._epoch_goes_on or control.should_training_stop):
                is_whole = self._has_read_epoch or self.session.is_epoch_over(self._counters.epochs)
                self._driver.end_epoch(is_cut=not is_whole)
            epochs = self._counters.epochs if self._epoch_goes_on else self._counters.epochs + 1
            self._counters = self._counters._replace(epochs=epochs, batches=0)

    def on_evaluate(self, args: Any, state: Any, control: Any, metrics: Any, **given: Any) -> None:
        if self._metrics is not None:
            self._metrics.append(metrics)

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = (), **given: Any) -> None:
        self._numbers.correct_summary(state, logs)

    @property
    def _has_read_epoch(self) -> bool:
        return self._counters.batches == self._counters.length

    def _wrap(self, name: str, wrapper: Callable[..., Any]) -> None:
        """Makes the trainer call `wrapper(method, ...)` in place of this method."""
        setattr(self._trainer, name, partial(wrapper, getattr(self._trainer, name)))

    def _needs_more_batches(self, control: Any) -> bool:
        """Whether the loader has ended within an epoch, since this learner has more steps."""
        if not (self._driver.outlasts_script and control.should_epoch_stop):
            return False
        is_over = control.should_training_stop or self.session.is_epoch_over(self._counters.epochs)
        return not is_over and self._has_read_epoch  # else a callback has ended it

    def _call_event(self, call: Callable[..., Any], event: str, *given: Any, **more: Any) -> Any:
        """Wraps the trainer's `call_event`, to hide an epoch's end that is none from callbacks.

        In an extended run the loader can end within the run's epoch, and the trainer's loop
        restarts. Only this callback is then told of that end and of the new beginning.
        """
        _, _, control, *_ = given  # after the trainer's arguments and state
        if event == "on_epoch_end":
            self._is_within_epoch = self._needs_more_batches(control)
        if self._is_within_epoch and event in ("on_epoch_end", "on_epoch_begin"):
            getattr(self, event)(*given)
            return control
        return call(event, *given, **more)

    def _follow_scheduler(self, planned_steps: int) -> Schedule:
        self._driver.follow([self._trainer.lr_scheduler])
        return Schedule([self._trainer.optimizer], [self._trainer.lr_scheduler], planned_steps)

    def _measure_script(self, loader: Any) -> ScriptLength:
        """Measures how long the script trains alone, and how far learners can divide its batch.

        It also tells the driver the epochs, and each schedule its length. The batches of a trainer
        that samples completions must stay whole (the limit "groups").
        """
        steps = self._trainer.state.max_steps
        for schedule in self._driver.schedules.values():
            schedule.total = steps
        self._driver.epochs_max = self._script_epochs
        source = loader if self._data is None else self._data
        data = measure_data(source, self._step.count_tokens, self._split_batches)
        accumulated = self._trainer.args.gradient_accumulation_steps
        length = data.for_steps(steps, accumulated, _length(loader))
        return length._replace(batch=ScriptBatch(limit="groups")) if self._generations else length

    def _resume(self, args: Any, state: Any, loader: Any) -> None:
        """Restores the trainer's state and counters, and opens this learner's data at that place.

        They come from what the learner has saved with its last step (`progress`). Without that they
        come from the step of the trainer's own checkpoint, or are zero.
        """
        driver = self._driver
        progress = self._driver.progress
        checkpoint_steps = state.global_step
        steps = progress.steps or checkpoint_steps
        state.global_step = steps
        state.num_train_epochs = self._script_epochs
        accumulated = args.gradient_accumulation_steps
        length = _length(loader)
        counters = progress.counters or TrainerCounters.after(steps, accumulated, length)
        if progress.steps and progress.counters is None:
            progress.restore_from_counts([progress.steps])
        counters = driver.resume(counters.scaled(length), checkpoint_steps)
        plans = (args.eval_strategy, state.eval_steps), (args.save_strategy, state.save_steps)
        periods = [period for strategy, period in plans if strategy == "steps"]
        state.global_step = driver.resume_steps(steps, periods)
        self._set_counters(state, counters._replace(epochs=driver.begin_epoch(counters.epochs)))
        self._files.check_best(state)
        data = loader if self._data is None else self._data
        repeats = self._generations.repeats if self._generations and self._data is None else 1
        self._batches = self.session.deal(data, progress.data, self._use_state, repeats)
        if driver.starts_at_checkpoint and not self._ignores_data_skip:
            self._batches.seek(counters.epochs, counters.batches)
        if progress.steps:
            # It would use up early stopping's patience.
            self._override_until_first_epoch(args, "eval_on_start", False)
        if self._generations:
            self._generations.begin(self.session)
        self._step.clear()
        if driver.shares_length:
            self._numbers.begin(state)

    def _set_counters(self, state: Any, counters: TrainerCounters) -> None:
        """Keeps the counters, and sets `state.epoch` from them."""
        length = counters.length or state.max_steps * self._trainer.args.gradient_accumulation_steps
        self._counters = counters
        state.epoch = counters.epochs + counters.batches / length

    def _is_at_limit(self, state: Any) -> bool:
        """Whether a trainer with its own length has had all its steps or epochs."""
        is_over = (
            state.global_step >= state.max_steps or self._counters.epochs >= self._script_epochs
        )
        return is_over and not self._driver.shares_length

    def _override_until_first_epoch(self, args: Any, name: str, value: bool) -> None:
        """Changes one of the trainer's arguments until the first epoch begins."""
        self._starting.callback(setattr, args, name, getattr(args, name))
        setattr(args, name, value)

    def _train(self, train: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Runs the trainer's `train`, and leaves the run however that ends."""
        if self not in self._trainer.callback_handler.callbacks:
            raise UsageError("pass the TransformersLearner to trainer.add_callback")
        self._files.resumed = args[0] if args else kwargs.get("resume_from_checkpoint")
        self._schedule = None
        self._ignores_data_skip = self._trainer.args.ignore_data_skip
        with self._driver.exits, self._starting:
            output = train(*args, **kwargs)
        best = self._trainer.state.best_model_checkpoint
        has_loaded_best = self._trainer.args.load_best_model_at_end and best
        if has_loaded_best and not self._driver.shares_length:
            warn(f"load_best_model_at_end: the model holds {best}, not the run's weights")
        if self._numbers.first_step is not None:
            output = output._replace(training_loss=output.metrics["train_loss"])
        return output

    def _plan_epochs(
        self, plan: Callable[..., Any], args: Any, dataloader: Any, *others: Any
    ) -> Any:
        """Wraps the trainer's `plan`, and gives its loop enough epochs to never end by itself.

        Our counters or the run end it. The trainer's checkpoint may be ahead of where this learner
        resumes, so the trainer must not skip data or epochs by it.
        """
        # `auto_find_batch_size` begins again after an error, so undo that attempt's changes.
        self._starting.close()
        self._driver.exits.close()
        self._override_until_first_epoch(args, "ignore_data_skip", True)
        self._script_epochs, *rest = plan(args, dataloader, *others)
        if self._driver.shares_length:  # only the run ends it
            return sys.maxsize, *rest
        # The trainer skips a checkpoint's epochs, which may be all of them, so allow twice as many.
        return self._script_epochs * (2 if self._files.resumed else 1), *rest

    def _create_scheduler(self, create: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Creates the scheduler, and notes its state before a checkpoint is loaded into it."""
        if self._schedule is not None:
            self._schedule.rewind()  # `auto_find_batch_size` keeps the optimizer
        scheduler = create(*args, **kwargs)
        # The state of a LambdaLR does not show for how many steps it was made.
        steps = kwargs.get("num_training_steps", 0) if hasattr(scheduler, "lr_lambdas") else 0
        if self._trainer.optimizer is not None:  # a user may call it before `train`
            self._schedule = self._follow_scheduler(steps)
        return scheduler

    def _get_batch_samples(
        self, get: Callable[..., Any], epoch_iterator: Any, num_batches: int, device: Any
    ) -> Any:
        """Reads this learner's batches of the next step, in place of the trainer's own loader.

        Of the step's `num_batches`, other learners train some. Those are replaced by empty batches,
        so that the trainer accumulates as it does alone.
        """
        trainer = self._trainer
        counters = self._counters
        count = num_batches
        if self._driver.phase is Phase.RESUMED:
            # Within an epoch, the hooks for its start have run a second time.
            self._driver.begin(restores=bool(counters.batches))
            self._files.check_best(trainer.state)
        self._driver.before_batch()
        if trainer.control.should_training_stop:  # the trainer checks that only after a step
            count = 0
        elif counters.length:
            count = min(count, counters.length - counters.batches)
            trainer.control.should_epoch_stop |= not count
        self._counters = counters._replace(batches=counters.batches + count)
        shared = self._driver.shared_steps
        own = shared.take_batches(count) if shared and count else count
        batches, items = get(self._batches, own, device)
        return self._step.fill(batches, items, len(batches) + count - own)

    def _evaluate_and_report(self, evaluate: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        """Evaluates and saves with the merged weights if that is due, and then reports the step.

        It wraps the trainer's `evaluate`, which follows each step and again each epoch. The report
        comes last, since it saves the trainer's state with all that the step has caused.
        """
        control = self._trainer.control
        if self._epoch_goes_on:  # only the loader has ended, so nothing is due for an epoch's end
            control.should_log = False
            control.should_evaluate = False
            control.should_save = False
            self._epoch_goes_on = False
        if self._is_repeat:
            self._is_repeat = False
            _cancel_periodic(self._trainer.args, self._trainer.state, control)
        # One merge for both, so that the best checkpoint has the weights that were the best.
        is_needed = control.should_evaluate or control.should_save
        with self._merged_weights() if is_needed else nullcontext():
            evaluate(*args, **kwargs)
        if self._generations:
            self._generations.forget_sent_weights()  # vLLM may have got the merged ones
        control = self._trainer.control  # a callback may have replaced it
        if control.should_epoch_stop:
            if self._counters.batches:
                return  # `on_epoch_end` and a second call are still to come
            control.should_training_stop |= self._driver.has_had_all_epochs(self._counters.epochs)
            self._counters = self._counters._replace(
                epochs=self._driver.begin_epoch(self._counters.epochs)
            )
            control.should_training_stop |= self._is_at_limit(self._trainer.state)
        self._report_step()
        if control.should_training_stop:  # before it loads its best model
            self._driver.finish()

    @contextmanager
    def _merged_weights(self) -> Iterator[None]:
        """A block with the merged weights, after which its evaluations are reported."""
        self._metrics = []
        with self._driver.merged_weights():
            yield
            self._report_loss()

    def _score_metric(self) -> str:
        """The greater-is-better metric that decides the best model; empty if a loss does."""
        args = self._trainer.args
        if self._defaults and self._defaults["evaluates_reward"]:
            return "eval_reward"  # the loss of a policy gradient is noise around zero
        if not (args.metric_for_best_model and args.greater_is_better):
            return ""
        return f"eval_{args.metric_for_best_model.removeprefix('eval_')}"

    def _report_loss(self) -> None:
        metrics = ChainMap(*self._metrics or ())
        self._metrics = None
        if metrics:
            self._driver.report_loss(metrics, "eval_loss")

    def _report_step(self) -> None:
        """Reports the last step to the run, unless that is done. Stops the trainer at the end."""
        if self._driver.phase is Phase.STEPPED:
            steps = self._trainer.state.global_step
            self._driver.report(
                self._step.tokens, self._step.loss, steps, self._batches.cursor, self._counters
            )
            self._step.clear()
        if self.session.finished or self.session.leave_reason:
            self._trainer.control.should_training_stop = True

    def _save(self, save: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        self._report_loss()  # the run waits only so long for the final one
        self._files.save(partial(save, *args, **kwargs))


def _cancel_periodic(args: Any, state: Any, control: Any) -> None:
    """Cancels the logging, evaluation and saving that are due at this `global_step`.

    It is for a step that repeats the number of the one before, which has done them already.
    """

    def is_due(strategy: str, period: int) -> bool:
        return strategy == "steps" and state.global_step % period == 0

    control.should_log &= not is_due(args.logging_strategy, state.logging_steps)
    control.should_evaluate &= not is_due(args.eval_strategy, state.eval_steps)
    control.should_save &= not is_due(args.save_strategy, state.save_steps)


def _silence_trackers(trainer: Any) -> None:
    """Trackers and the Hub go by this flag, as they do on the further ranks of DDP."""
    trainer.is_world_process_zero = lambda: False
    trainer.state.is_world_process_zero = False


def _read_from(batches: Any, get: Any, epoch_iterator: Any, num_batches: int, device: Any) -> Any:
    return get(batches, num_batches, device)


def _length(loader: Any) -> int:
    return len(loader) if has_length(loader) else 0


def _state_of(owner: Any) -> StatePart:
    """The functions that save and load the `TrainerState` or a callback, for a restart."""

    def get() -> dict[str, Any]:
        if not isinstance(owner, ExportableState):
            return {name: getattr(owner, name) for name in _STATE_KEPT}
        state = owner.state()
        given = state.get("args", {})
        arguments = {name: value for name, value in given.items() if name in vars(owner)}
        return {**arguments, **state.get("attributes", {})}

    return StatePart(type(owner).__name__, get, vars(owner).update)
