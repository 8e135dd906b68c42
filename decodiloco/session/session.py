"""The public API of a learner: join a run from any training loop.

The training thread only copies fragments, applies merged weights and reads small state. Everything
else runs in the background, and the next `step` raises its errors.

Calls go one way: `Session`, then its loop, the policy for the length, and the member of the run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from types import TracebackType
from typing import Any

import torch

from decodiloco.config import RunConfig
from decodiloco.config.changes import changed_settings
from decodiloco.config.rate_schedule import learning_rate
from decodiloco.config.times import LEAVE_SECONDS_MAX
from decodiloco.errors import warn
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.step_hook import Loss, MicroBatches, StepHook
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.process.host import REAL_HOST, Host
from decodiloco.process.launch import Launch
from decodiloco.session import arguments, at_exit
from decodiloco.session.alone import AloneMember
from decodiloco.session.data.data_order import DataSource, ResumableBatches
from decodiloco.session.data.loader_passes import has_ranks
from decodiloco.session.ending import ScriptEnd, is_failure
from decodiloco.session.loops.alone_loop import AloneLoop
from decodiloco.session.loops.epoch_loop import EpochLoop
from decodiloco.session.loops.loop import SharedLoop
from decodiloco.session.loops.step_loop import StepLoop
from decodiloco.session.policy import OwnLength, SharedLength
from decodiloco.session.session_clock import SessionClock
from decodiloco.session.stepping import StepReporter
from decodiloco.session.weights.averages import AverageHorizon
from decodiloco.session.weights.evaluations import Evaluations, Report
from decodiloco.session.weights.shown_weights import ShownWeights
from decodiloco.session.weights.siblings import AFTER_EVALUATION, LAST_LINES
from decodiloco.session.weights.validation_results import (
    Call,
    Criterion,
    ValidationResults,
    check_name,
)
from streams.codec import unpack
from streams.errors import UsageError
from streams.event_parts import CURSOR_BYTES_MAX

Clock = SessionClock  # its released name


class Session:
    """A learner's membership in a run: the context manager that `join` returns.

    Call all methods on the training thread, between two optimizer steps, and on every rank.

    A script that has stated its length needs no `with`. On SIGTERM or Ctrl-C it leaves, and gets
    SystemExit or KeyboardInterrupt.
    """

    def __init__(
        self,
        trained: UserModel,
        policy: OwnLength,
        loop: EpochLoop | StepLoop | AloneLoop | None = None,
        host: Host = REAL_HOST,
        criterion: Criterion | None = None,
    ) -> None:
        self.length = policy.length
        self._policy = policy
        self._shared = policy if isinstance(policy, SharedLength) else None  # if divided
        self._member = policy.member
        self._loop = loop  # hands out batches or steps; None if the caller draws its own
        self._is_alone = isinstance(self._member, AloneMember)
        results = ValidationResults(criterion or Criterion(), policy.progress)
        self._reporter = StepReporter(trained, policy, host, results)
        self._weights = ShownWeights(trained, self._member)
        self._averages = AverageHorizon(trained)  # corrects an EMA for the steps of other learners
        self._hook: StepHook | None = None  # after `attach`
        self._end: ScriptEnd | None = None  # only with `_shared`
        shared_loop = loop if isinstance(loop, SharedLoop) else None
        if shared_loop is not None:
            shared_loop.on_resume = self.resume_training
        if loop is not None:
            loop.is_evaluating = lambda: self._evaluations.is_running
        # A script with a shared length may evaluate after its loop, and needs no `with`.
        if self._shared is not None:
            self._stay_for_final_evaluation()
            self._end = ScriptEnd(self._shared, self._weights, shared_loop)
        self._evaluations = Evaluations(trained, policy, self._weights, results, loop, self._end)
        if self.finished:
            self._on_finished()

    @property
    def is_main(self) -> bool:
        """Whether this is the first rank of this folder's main learner: the one to save files.

        After a `break`, it first calls `finish`, unless there are several ranks.
        """
        if not has_ranks():  # a script may ask on one of them only
            self._finish_if_due()
        locks = self._weights.file_locks
        locks.note_only_main_saves()
        self._evaluations.best.may_save = locks.is_main
        return locks.is_main

    @property
    def global_step(self) -> int:
        """How many optimizer steps the script alone would have made. Each `step` raises it.

        It goes on after a restart, and jumps over the steps that this learner does not take. If the
        learner needs more steps than the script has, it rises more slowly. Several optimizers make
        one step together.
        """
        return self._counting_loop("global_step").counted_position().step

    @property
    def lr_factor(self) -> float:
        """What the script's learning rates are multiplied by inside the next optimizer step."""
        return self._policy.rate_factor()

    @property
    def momentum_power(self) -> float:
        """The power to which the momentum, or Adam's first beta, is raised inside that step."""
        return self._shared.position.division.factors.momentum_power if self._shared else 1.0

    @property
    def finished(self) -> bool:
        """Whether the run is closed and the model holds its final parameters, as recorded."""
        return self._member.view.is_finished

    @property
    def leave_reason(self) -> LeaveReason | None:
        """What any rank has passed to `step` as `leave`. Once it is set, all should `leave`."""
        return self._member.view.leave_reason

    @property
    def incarnation(self) -> int:
        """The position of this session's `LearnerJoined`; 0 if the run was already closed."""
        return self._member.view.incarnation

    @property
    def slot(self) -> int:
        """How many distinct learners joined before this one first did: picks the data shard."""
        return self._member.view.slot

    @property
    def cursor(self) -> Any:
        """Where to resume in the data: the cursor of the last admitted message; None at first.

        Lists come back as tuples.
        """
        packed = self._member.view.cursor
        return unpack(packed, CURSOR_BYTES_MAX) if packed else None

    @property
    def clock(self) -> SessionClock:
        """The run's progress as of the newest merge in this model.

        `step` and `tokens` change only at the join and when a merge is applied, so a schedule based
        on them can be recomputed from the tape. `closing` changes at the latest in the next `step`.
        """
        return SessionClock(*self._member.view.clock)

    @property
    def progress(self) -> float:
        """How much of the run is done, from 0 to 1. Without an end: of the script's length, or 0.

        It includes this learner's newest steps, so it is smoother than `clock` and ahead of it.
        """
        return self._policy.progress

    @property
    def settings(self) -> RunConfig:
        """The run's `[run]` with all changes, such as `settings.training.lr` or `settings.end`.

        Like `clock`, it is as of the newest merge in this model, and the same on every rank.
        """
        self._reporter.knows_settings = True
        opened = self._member.opened
        changed = self._member.view.changed
        return changed_settings(opened, changed) if changed else opened

    @property
    def lr(self) -> float:
        """The learning rate that `[run.training]` and `[run.end]` give for the next step."""
        return learning_rate(self.settings, self.clock.step, self.clock.tokens)

    def epochs(self, start: int = 0) -> Iterator[tuple[int, Any]]:
        """Yields the number of each epoch, from `start`, and this learner's batches of it.

        Epochs that the run has already finished are skipped. After the loop, the model has the
        final weights. The batches behave like the loader. If this learner takes only some steps of
        an epoch, `len` counts those.
        """
        if self._loop is None or isinstance(self._loop, StepLoop) or not self._loop.has_data:
            raise UsageError("session.epochs: pass `data` and `epochs` to decodiloco.join")
        return self._yield_then_end(self._loop.epochs(start))

    def steps(self) -> Iterator[int]:
        """Yields the script's steps, from 0. After the last one, the model is the final one.

        A learner that is late, or cannot split the batch, skips numbers; see `every`.
        """
        if self._loop is None or isinstance(self._loop, EpochLoop) or self._loop.has_data:
            raise UsageError("session.steps: pass `steps` and `tokens_per_step` to join")
        return self._yield_then_end(self._loop.steps())

    def every(self, steps: int) -> bool:
        """Whether the last `step` has brought `global_step` to or past a multiple of `steps`."""
        arguments.check_count("every", steps)
        loop = self._counting_loop("every")
        loop.uses_every = True
        return loop.counted_position().has_passed(int(steps))

    def finish(self) -> None:
        """Ends the training of a script that stops early, and waits for the final model.

        In the host's main learner, it ends the run. Weights that the script has loaded stay in the
        model. After a `break`, `evaluate`, `merged_weights`, `is_main` and `close` call it too. It
        does nothing after a signal or `leave=`, or while an exception is handled.
        """
        if self._is_alone:
            return
        if self._evaluations.is_running:
            raise UsageError("session.finish: call it after the evaluation")
        if self._end is None:
            raise UsageError("session.finish: state a length in `join`, or use session.leave")
        self._end.finish()
        self._evaluations.end_training()
        self._exit_if_preempted()

    def batch_size(self, whole: int) -> int:
        """The rows to draw for a step of `steps`, if the script alone draws `whole`.

        Ask in every step. It is `whole` in an evaluation, and without `split_batches=True`.
        """
        arguments.check_count("batch_size", whole)
        if self._loop is None or self._loop.has_data:
            raise UsageError("session.batch_size: pass `steps` and `tokens_per_step` to join")
        is_training = not (self._evaluations.is_running or self._member.view.has_ended)
        if is_training and isinstance(self._loop, StepLoop):
            return self._loop.batch_size(int(whole))
        return whole

    def step(
        self,
        tokens: int | None = None,
        loss: float | torch.Tensor | None = None,
        cursor: Any = None,
        leave: LeaveReason | None = None,
    ) -> None:
        """Reports one optimizer step on `tokens` tokens, without waiting for the network.

        Call it after `optimizer.step()`, never between forward and backward: it writes merged
        fragments into the live parameters. `loss` is in nats per token; `cursor` is any msgpack
        value up to 1 KiB that says where to resume in the data. At the end of the run it waits
        until `LearnerLeft` is on the tape, and `finished` becomes true. It also waits where more
        steps would be wasted: after H steps while `learners_min` is not met, and at `end.tokens`
        or the script's last step.

        If `join` was given a length, the session knows `tokens` and `cursor`; leave them out.

        Each rank passes its own tokens and loss; the cursor is that of rank 0. A rank that got a
        stop signal passes `leave`, which sets `leave_reason` on all ranks at this step.

        These errors end the session: ModelUnfit if parameters were replaced, moved or unfrozen,
        RankFailed, DeviceFailed, LifeEnded if a newer incarnation of this id has joined,
        Orphaned if the run was silent for `orphan_seconds_max` (a checkpoint is made first, if
        possible), Disagreement if the final model differs from the run's, StoreDenied or
        PermissionDenied for a missing permission, and any other background failure.
        """
        if self._is_alone:
            self._step_alone(leave)
            return
        if loss is None:
            raise UsageError("session.step: pass the loss, as in session.step(loss=loss)")
        is_training = not (self._evaluations.is_running or self.has_left_early)
        if isinstance(self._loop, SharedLoop) and is_training and self._loop.is_extra_step():
            self._weights.hide(has_stepped=True)
            self._evaluations.note_extra_step()
            if self.finished:
                self._weights.restore_final()
            self._weights.mark()
            return
        if tokens is None:
            if self._loop is None:
                raise UsageError("session.step: pass `tokens`, or state a length in `join`")
            tokens = self._loop.tokens
        self._check_report("step", tokens, leave)
        if self._hook is not None:
            raise UsageError("session.step: the attached optimizer calls it; use session.record")
        self._step(int(tokens), loss, arguments.pack_cursor("step", cursor), leave)

    def evaluate[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Calls `function` while the model holds the merged weights, and records its result.

        That is a number, the first item of a tuple, or each number of a dict under its key; under
        several ranks, that of rank 0. `join` says which one decides the best model. In a run, the
        function runs in evaluation mode and without gradients, and the host holds a copy of the
        learner's own weights meanwhile. Alone it is just called, so let it set the mode itself.

        In `epochs` or `steps`, the merged weights stay until training goes on, to be saved. If no
        merge has come since the last evaluation, it measures this learner's own weights, and if the
        script has loaded weights, those. Neither result is recorded.
        """
        self._before_evaluation()
        return self._evaluations.evaluate("", Call(function, args, kwargs))

    def evaluate_as[T](
        self, name: str, function: Callable[..., T], /, *args: Any, **kwargs: Any
    ) -> T:
        """Like `evaluate`, but records the result as `name`, and those of a dict as `name/key`."""
        check_name("session.evaluate_as", name)
        self._before_evaluation()
        return self._evaluations.evaluate(name, Call(function, args, kwargs))

    @contextmanager
    def merged_weights(self) -> Iterator[Report]:
        """In this block the model holds the weights of a recent merge, to save or evaluate them.

        It yields `report(value, name="")`, which records a learner's first result of each name.
        """
        self._before_evaluation()
        with self._evaluations.merged_weights() as report:
            yield report

    def attach(self, optimizer: torch.optim.Optimizer | Iterable[torch.optim.Optimizer]) -> None:
        """Makes `optimizer.step()` do the work of `step`, and raise its errors. See `record`.

        Several optimizers count as one step when all have stepped. The micro-batches of a step
        that a gradient scaler skips count towards the next. The hooks end with the session.
        """
        if self._hook is not None:
            raise UsageError("session.attach: call it once, with a list of all optimizers")
        if not (self._member.view.has_ended or self._is_alone):
            self._hook = StepHook(optimizer, self._report_step)

    def record(
        self,
        tokens: int,
        loss: float | torch.Tensor,
        cursor: Any = None,
        leave: LeaveReason | None = None,
    ) -> None:
        """Adds a micro-batch to the next step of the attached optimizer. Changes no parameter.

        `loss` is the mean over these tokens, not divided for gradient accumulation. The step gets
        the sum of the tokens, their mean loss, and the last cursor.
        """
        if self._is_alone:  # no hook sees the optimizer, so the declared batches make a step
            pending = self._loop.counted_position().pending if self._loop else 0
            if not 0 < pending < self.length.accumulation_steps:
                self._step_alone(leave)
            return
        self._check_report("record", tokens, leave)
        packed = arguments.pack_cursor("record", cursor)
        if self._hook is None:
            raise UsageError("session.record: call session.attach(optimizer) first")
        self._hook.record(int(tokens), loss, packed, leave)

    def leave(
        self, reason: LeaveReason = "asked", within_seconds: float = LEAVE_SECONDS_MAX
    ) -> bool:
        """Writes a checkpoint, sends `LearnerLeft` and ends the session. The run continues.

        The checkpoint also goes to the store if that fits the time, at the last uploads' speed.

        Returns whether the message is on the tape or in the inbox for the next leader. Waits at
        most `within_seconds`, even if store, network or GPU hang; a checkpoint that does not fit
        is given up. Do not call it from a signal handler: set a flag there, and call this between
        two steps.
        """
        arguments.check_reason(reason)
        self._detach()
        with self._shared.leaving(reason) if self._shared else nullcontext():
            if not self._member.view.has_ended:
                self._member.leave(reason, within_seconds)
            elif self._reporter.stays:
                self._member.conclude()
        self._weights.file_locks.end(AFTER_EVALUATION)
        self._evaluations.close()
        if not (self.finished and Launch.read().stage_file):  # otherwise see `_on_exit`
            at_exit.unregister(self._on_exit)
        return self._member.view.has_left

    def close(self) -> None:
        """Leaves, if the session has not ended yet. After a `break`, it first calls `finish`."""
        self._finish_if_due()
        self.leave("preempted" if self._is_stopped else self.leave_reason or "asked")

    # What a trainer's driver asks; `SharedLength` describes those that it answers. Scripts of 0.4
    # could call these too, so they keep their names. A docstring would put them into the manual.

    @property
    def has_left_early(self) -> bool:
        return self._member.view.has_ended and not self.finished

    def resume_training(self, begins_epoch: bool = False) -> None:
        # Prepares the next batch or epoch: the learner gets its own weights back, and its averages
        # what the others' steps add.
        if self.finished:
            self._weights.restore_statistics()
        elif self._shared and self._end:
            self._end.resume()
            self._evaluations.resume_training()
            self._shared.recover_rates()
            self._reporter.has_paused |= begins_epoch
            self._averages.correct(self._shared.position.own_steps, begins_epoch)
            self._weights.mark(is_training=True)
            self._weights.hide()

    def next_epoch(self, done: int) -> int:
        return self._policy.next_epoch(done)

    def is_epoch_over(self, epoch: int) -> bool:
        return self._policy.is_epoch_over(epoch)

    def deal(
        self, data: DataSource, cursor: Any, use_state: bool = False, repeats: int = 1
    ) -> ResumableBatches:
        return self._policy.deal(data, cursor, use_state, repeats)

    def warn_if_resumed(self, checkpoint_steps: int) -> None:
        if checkpoint_steps and not self.progress:
            warn(
                f"the trainer's checkpoint has {checkpoint_steps} steps, but this run is new: it "
                "trains the script's whole length, from the start of its schedule"
            )

    def __enter__(self) -> Session:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Leaves the run. A loop that has trained, and not failed, calls `finish` first."""
        if self._shared:
            self._shared.stages.note_error(error)
        if isinstance(error, Exception) and not (self._member.view.has_ended or self._is_stopped):
            self._member.fail(error)
        has_looped = self._loop and self._shared and self._shared.steps
        if has_looped and not is_failure(error):
            self.finish()
        self.leave("preempted" if self._is_stopped else self.leave_reason or "asked")

    @property
    def _is_stopped(self) -> bool:
        """Whether a stop signal is why it leaves. An error that follows one is its effect."""
        was_stopped = self._shared is not None and self._shared.stages.was_stopped
        return was_stopped and not self._member.view.has_ended

    def _check_report(self, call: str, tokens: int, leave: LeaveReason | None) -> None:
        """Raises UsageError if `step` or `record` is not allowed now, or has a bad argument."""
        if self._member.view.has_ended:
            raise UsageError("this session has ended; stop when `session.finished`, or rejoin")
        if self._evaluations.is_running:
            raise UsageError(f"session.{call}: the merged weights must not be trained")
        arguments.check_report(call, tokens, leave)

    def _before_evaluation(self) -> None:
        """Gets the final model if it is due. A learner that evaluates stays to evaluate that."""
        if self._is_alone:
            return
        self._finish_if_due()
        self._reporter.has_paused = True  # the evaluation may change `state`, such as a best loss
        if not self._member.view.has_ended:
            self._stay_for_final_evaluation()

    def _stay_for_final_evaluation(self) -> None:
        """Keeps the learner in the run after its end, until its last evaluation or its exit."""
        at_exit.register(self._on_exit)
        self._reporter.stays = True

    def _on_exit(self, error: BaseException | None) -> None:
        """Ends the session as the process exits, and marks whether the final weights were kept."""
        if self._end and self._loop and error is None:
            self._end.finish(is_exiting=True)
        self.__exit__(None if error is None else type(error), error, None)
        if self.finished:
            self._weights.tell_launcher()
        self._weights.file_locks.end(LAST_LINES)  # Python and torch take a while to exit

    def _step(self, tokens: int, loss: Loss, cursor: bytes, leave: LeaveReason | None) -> None:
        """Reports a checked step from the learner's own weights, and ends the script if due."""
        if isinstance(self._loop, SharedLoop):
            cursor = self._loop.end_step(tokens, cursor)
        self._weights.hide(has_stepped=True)
        self.resume_training()
        self._reporter.report(tokens, loss, cursor, leave)
        if self.finished and self._reporter.stays:
            self._on_finished()
        self._exit_if_preempted()
        if self._shared and self.length.batches:
            self._weights.mark()
            self._finish_if_due()

    def _step_alone(self, leave: LeaveReason | None) -> None:
        """Counts a step of a script without a run. Its loss is not even read."""
        assert isinstance(self._member, AloneMember)
        self._member.note_leave(leave)
        if isinstance(self._loop, AloneLoop):
            self._loop.count_step()

    def _counting_loop(self, call: str) -> SharedLoop | AloneLoop:
        """Returns the loop that counts the script's steps. Raises UsageError without one."""
        if self._loop is None:
            raise UsageError(f"session.{call}: pass `epochs` or `steps` to decodiloco.join")
        return self._loop

    def _yield_then_end[T](self, items: Iterator[T]) -> Iterator[T]:
        """Yields the epochs or steps of the script's loop, and then ends its training."""
        yield from self._end.through(items) if self._end else items
        self._exit_if_preempted()

    def _finish_if_due(self) -> None:
        """Calls `finish` if the script has made its last step or left its loop."""
        if self._end and not self._evaluations.is_running and self._end.is_due:
            self.finish()

    def _on_finished(self) -> None:
        """Notes that the model holds the final weights."""
        if self._end:
            self._end.on_finished()
        else:
            self._weights.finish(may_train=False)

    def _exit_if_preempted(self) -> None:
        """Leaves after a stop signal, and raises its exception."""
        if self._shared and self._end and self._end.is_exit_due:
            self.leave("preempted")
            raise self._end.stop_exception()

    def _report_step(self, done: MicroBatches) -> None:
        """Reports a step of the attached optimizer, with the micro-batches recorded for it."""
        try:
            self._step(done.tokens, done.loss, done.cursor, done.leave)
        finally:
            if self._member.view.has_ended:
                self._detach()

    def _detach(self) -> None:
        """Removes the hooks of `attach`."""
        if self._hook is not None:
            self._hook.remove()
            self._hook = None
