"""Makes a `transformers.Trainer` a learner."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed as dist
from transformers import EarlyStoppingCallback, TrainerCallback
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import has_length

from decodiloco.config import Config
from decodiloco.integrations.data import DataSource, ResumableBatches, warn
from decodiloco.integrations.length import measure_data
from decodiloco.integrations.progress import (
    Schedule,
    StatePart,
    TrainerCounters,
    TrainerProgress,
    has_stopped,
    tokens_in,
    warn_if_replaced,
)
from decodiloco.integrations.transformers_script import SharedTrainer
from decodiloco.integrations.trl import Generations, state_of_trl
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.session import Session, join
from decodiloco.learner.step_hook import Loss, SkippedSteps
from decodiloco.open_run import open_run
from decodiloco.process.signals import handle_sigterm
from streams.errors import AskedWrongly

_STATE_KEPT = ("best_metric", "best_global_step", "best_model_checkpoint", "num_input_tokens_seen")


class TransformersLearner(TrainerCallback):  # type: ignore[misc]  # mypy skips this extra
    """Opens the run if necessary, joins it, and stops the trainer at its end or on SIGTERM.

        trainer.add_callback(TransformersLearner(trainer))

    Without `config`, the run is the launcher's. Its learners then share the trainer's epochs or
    steps, and evaluations and checkpoints are of the merged weights. With one, each learner keeps
    the trainer's own length and schedule.

    Data, `global_step`, epochs, the schedule and the state of callbacks continue from the cursor.
    State that cannot is refused, unless its class name is in the set `not_resumed`. `data` replaces
    the trainer's loader; for it and `use_state`, see `ResumableBatches`. Callbacks see neither
    batches, losses nor errors, so this one wraps methods of `trainer`.
    """

    session: Session
    _batches: ResumableBatches
    _progress: TrainerProgress
    _at: TrainerCounters

    def __init__(
        self,
        trainer: Any,
        config: Path | str | Config | None = None,
        learner: str | None = None,
        *,
        data: DataSource | None = None,
        use_state: bool = False,
        count_tokens: Callable[[Any], int] = tokens_in,
    ) -> None:
        self.not_resumed: set[str] = set()
        self._trainer, self._config, self._learner = trainer, config, learner
        self._data, self._use_state, self._count_tokens = data, use_state, count_tokens
        self._exits, self._changed_arguments = ExitStack(), ExitStack()
        self._tokens = self._epochs_max = self._first_step = 0
        self._loss: Loss = 0.0
        self._leave: LeaveReason | None = None
        self._schedule: Schedule | None = None
        self._checkpoint: Any = None
        self._kept: set[str] = set()
        self._has_stepped = self._is_skipped = self._is_starting = self._is_after_step = False
        self._lacks_first_step = self._ignores_data_skip = False
        self._shared = SharedTrainer(trainer) if config is None else None
        self._generations = Generations.of(trainer)
        if self._generations and count_tokens is tokens_in:
            self._count_tokens = self._generations.limit if self._shared else self._generations.used
        wrappers: dict[str, Callable[..., Any]] = {
            "train": self._train,
            "set_initial_training_values": self._plan,
            "create_scheduler": self._create_scheduler,
            "get_batch_samples": self._get_batch_samples,
            "training_step": self._training_step,
            "_maybe_log_save_evaluate": self._evaluate_and_report,
            "_save_checkpoint": self._save,
        }
        for name, wrapper in wrappers.items():
            setattr(trainer, name, partial(wrapper, getattr(trainer, name)))

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        trainer, handler = self._trainer, self._trainer.callback_handler
        self._tokens, self._loss, self._leave, self._has_stepped = 0, 0.0, None, False
        # First in line, so that the others see the right `state.epoch`.
        handler.callbacks = [self, *(each for each in handler.callbacks if each is not self)]
        stateful = [each for each in handler.callbacks if isinstance(each, ExportableState)]
        parts = [_state_of(each) for each in (state, *stateful)] + state_of_trl(trainer)
        schedule = self._schedule or Schedule([given["optimizer"]], [given["lr_scheduler"]])
        self._progress = TrainerProgress(schedule, parts, self.not_resumed)
        self._progress.check()
        self._join(given["optimizer"], given["train_dataloader"])
        self._resume(args, state, given["train_dataloader"])
        control.should_training_stop = self.session.finished or self._is_at_limit(state)
        for each in (each for each in stateful if isinstance(each, EarlyStoppingCallback)):
            waited, patience = each.early_stopping_patience_counter, each.early_stopping_patience
            control.should_training_stop |= has_stopped(each, waited, patience)
        saved = self._output_dir().glob("checkpoint-*/trainer_state.json")  # its last file
        is_overwritten = self._shared and not self._checkpoint  # as by the script alone
        self._kept = set() if is_overwritten else {each.parent.name for each in saved}
        is_new = not (self._checkpoint or state.global_step)
        if is_new and self._kept and args.load_best_model_at_end:
            raise AskedWrongly(
                f"{self._output_dir()} has {min(self._kept)} from another training, which is never "
                "overwritten and which load_best_model_at_end could load; use another output_dir, "
                "or pass resume_from_checkpoint"
            )
        if handle_sigterm(self._on_sigterm):
            self._exits.callback(signal.signal, signal.SIGTERM, signal.SIG_DFL)
        # The trainer divides its logged loss and speed by what it has done since these.
        self._lacks_first_step = not hasattr(trainer, "_initial_global_step")
        self._first_step = trainer._globalstep_last_logged = state.global_step
        if not self._lacks_first_step:
            trainer._initial_global_step = state.global_step
            trainer._initial_num_input_tokens_seen = state.num_input_tokens_seen

    def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        self._set_place(state, self._at)
        control.should_epoch_stop |= self._at.batches == self._at.length  # it may have begun late
        is_skipped = self._is_skipped or self._trainer.accelerator.optimizer_step_was_skipped
        self._has_stepped, self._is_after_step = not is_skipped, True
        if is_skipped:
            self._tokens, self._loss = 0, 0.0
        if self._shared:
            self._report()
            self._shared.after_step(self._at.epochs)
        elif self.session.clock.closing:  # so that the last checkpoint has the final parameters
            self._report()

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = (), **given: Any) -> None:
        """transformers 5.0 divides the final loss and speed by the steps of all incarnations."""
        if self._lacks_first_step and "train_loss" in logs:
            steps = state.global_step - self._first_step
            logs["train_loss"] *= state.global_step / max(1, steps)
            for name in ("train_samples_per_second", "train_steps_per_second"):
                logs[name] = logs.get(name, 0) * steps / state.max_steps
            state.log_history[-1].update(logs)

    def _join(self, optimizer: Any, loader: Any) -> None:
        model, skipped = self._trainer.model_wrapped, SkippedSteps()
        with warn_if_replaced(model, self._checkpoint):
            if self._config is not None:
                open_run(self._config, model, exist_ok=True)
                session = join(self._config, self._learner, model, optimizer)
            else:
                assert self._shared
                data = measure_data(
                    loader if self._data is None else self._data, self._count_tokens
                )
                session = self._shared.join(self._learner, optimizer, loader, data)
            self.session = self._exits.enter_context(session)

        def after_step(inner: Any, *_: object) -> None:
            self._is_skipped = skipped.is_skipped(inner)

        if self._trainer.accelerator.scaler is not None:
            self._exits.enter_context(optimizer.optimizer.register_step_post_hook(after_step))

    def _resume(self, args: Any, state: Any, loader: Any) -> None:
        progress, accumulated = self._progress, args.gradient_accumulation_steps
        progress.read(self.session.cursor)
        state.global_step = progress.steps or state.global_step  # or else that of a checkpoint
        state.num_train_epochs = self._epochs_max
        length = len(loader) if has_length(loader) else 0
        at = progress.counters or TrainerCounters.after(state.global_step, accumulated, length)
        self._set_place(state, at.scaled(length))
        data = loader if self._data is None else self._data
        if self._shared:
            self._at = TrainerCounters(self._shared.session.next_epoch(0), 0, length)
            repeats = self._generations.repeats if self._generations and self._data is None else 1
            self._batches = self._shared.session.deal(data, progress.data, self._use_state, repeats)
            self._shared.set_place()
        else:
            self._batches = ResumableBatches(
                data, self.session.slot, progress.data, self._use_state
            )
            if not (progress.steps or progress.data or self._ignores_data_skip):
                self._batches.seek(self._at.epochs, self._at.batches)
        if progress.steps and progress.counters is None:
            progress.restore_from_counts([progress.steps])
        if progress.steps:
            self._change(args, "eval_on_start", False)  # it would count against the patience
        if self._generations:
            self._generations.begin(self.session)
        self._restore(state)
        self._is_starting = True

    def _restore(self, state: Any) -> None:
        self._progress.restore()
        if not Path(state.best_model_checkpoint or ".").is_dir():
            warn(f"the best checkpoint so far, {state.best_model_checkpoint}, is missing")
            state.best_model_checkpoint = None

    def _set_place(self, state: Any, at: TrainerCounters) -> None:
        length = at.length or state.max_steps * self._trainer.args.gradient_accumulation_steps
        self._at, state.epoch = at, at.epochs + at.batches / length

    def _is_at_limit(self, state: Any) -> bool:
        if self._shared:
            return False
        return bool(state.global_step >= state.max_steps or self._at.epochs >= self._epochs_max)

    def _change(self, args: Any, name: str, value: bool) -> None:
        """Until the first batch."""
        self._changed_arguments.callback(setattr, args, name, getattr(args, name))
        setattr(args, name, value)

    def _train(self, train: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self not in self._trainer.callback_handler.callbacks:
            raise AskedWrongly("pass the TransformersLearner to trainer.add_callback")
        self._checkpoint = args[0] if args else kwargs.get("resume_from_checkpoint")
        self._schedule, self._ignores_data_skip = None, self._trainer.args.ignore_data_skip
        with self._exits, self._changed_arguments:
            output = train(*args, **kwargs)
        state = self._trainer.state
        best = state.best_model_checkpoint
        is_final = self._shared and state.best_global_step == state.global_step
        if self._trainer.args.load_best_model_at_end and best and not is_final:
            warn(f"load_best_model_at_end: the model holds {best}, not the run's weights")
        if self._lacks_first_step:
            output = output._replace(training_loss=output.metrics["train_loss"])
        return output

    def _plan(self, plan: Callable[..., Any], args: Any, *others: Any) -> Any:
        """A checkpoint may be ahead of the cursor, so the trainer must not skip by it."""
        self._exits.close()  # `auto_find_batch_size` begins again after an error
        self._change(args, "ignore_data_skip", True)
        self._epochs_max, *rest = plan(args, *others)
        if self._shared:  # only the run ends it
            return sys.maxsize, *rest
        return self._epochs_max * (2 if self._checkpoint else 1), *rest

    def _create_scheduler(self, create: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._schedule is not None:
            self._schedule.rewind()  # `auto_find_batch_size` keeps the optimizer
        scheduler = create(*args, **kwargs)
        # The state of a LambdaLR does not show for how many steps it was made.
        steps = kwargs.get("num_training_steps", 0) * hasattr(scheduler, "lr_lambdas")
        if (optimizer := self._trainer.optimizer) is not None:  # a user may call it before `train`
            self._schedule = Schedule([optimizer], [self._trainer.lr_scheduler], steps)
            if self._shared:
                self._shared.watch_scheduler()
        return scheduler

    def _get_batch_samples(self, get: Callable[..., Any], _: Any, count: int, *args: Any) -> Any:
        trainer, at = self._trainer, self._at
        if self._is_starting:
            self._is_starting = False
            self._changed_arguments.close()
            if at.batches:  # the hooks for the start of this epoch have run a second time
                self._restore(trainer.state)
            self._progress.check()
        if self._shared:
            self._shared.before_step()
        if trainer.control.should_training_stop:  # it checks that only after a step
            count = 0
        elif at.length:
            count = min(count, at.length - at.batches)
            trainer.control.should_epoch_stop |= not count
        self._at = at._replace(batches=at.batches + count)
        return get(self._batches, count, *args)

    def _training_step(self, step: Callable[..., Any], model: Any, batch: Any, *args: Any) -> Any:
        self._tokens += 0 if self._generations else self._count_tokens(batch)
        share = step(model, batch, *args)  # the shares of a step add up to its mean loss
        self._tokens += self._count_tokens(batch) if self._generations else 0
        self._loss = self._loss + share.detach().float()
        return share

    def _evaluate_and_report(self, evaluate: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        """Follows each step, and then each epoch. So the cursor has what the step has caused."""
        is_after_step, self._is_after_step = self._is_after_step, False
        evaluate(*args, **kwargs)
        if self._generations:
            self._generations.forget_sent_weights()
        control = self._trainer.control
        if control.should_epoch_stop:
            if is_after_step:
                return
            done = self._at.epochs + 1
            epochs = self._shared.session.next_epoch(done) if self._shared else done
            self._at = self._at._replace(epochs=epochs, batches=0)
            control.should_training_stop |= self._is_at_limit(self._trainer.state)
        self._report()

    def _report(self) -> None:
        if self._has_stepped:
            self._has_stepped, self._progress.steps = False, self._trainer.state.global_step
            cursor = self._progress.cursor(self._batches.cursor, self._at)
            self.session.step(self._tokens, self._loss, cursor, self._leave)
            self._tokens, self._loss = 0, 0.0
        if self.session.finished or self.session.leave_reason:
            self._trainer.control.should_training_stop = True

    def _save(self, save: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        state = self._trainer.state
        folder = self._output_dir() / f"checkpoint-{state.global_step}"
        is_kept = [folder.name in self._kept and folder.is_dir()]
        if dist.is_available() and dist.is_initialized():
            dist.broadcast_object_list(is_kept)  # saving is a collective
        if not is_kept[0]:
            save(*args, **kwargs)
            return
        warn(f"{folder} is from an earlier start and is kept; this step is not saved")
        if state.best_global_step == state.global_step:
            state.best_model_checkpoint = str(folder)

    def _output_dir(self) -> Path:
        return Path(self._trainer._get_output_dir(None))

    def _on_sigterm(self, *_: object) -> None:
        self._leave = "preempted"


def _state_of(owner: Any) -> StatePart:
    """Of the `TrainerState` or a callback."""

    def get() -> dict[str, Any]:
        if not isinstance(owner, ExportableState):
            return {name: getattr(owner, name) for name in _STATE_KEPT}
        state = owner.state()
        arguments = {k: v for k, v in state.get("args", {}).items() if k in vars(owner)}
        return {**arguments, **state.get("attributes", {})}

    return StatePart(type(owner).__name__, get, vars(owner).update)
