"""The public API of a learner: join a run from any training loop.

    with decodiloco.join("run.toml", learner="a", model=model, optimizer=optimizer) as session:
        for batch in batches_from(session.cursor):
            loss = train_one_step(model, optimizer, batch)
            session.step(tokens=batch.numel(), loss=loss, cursor=batches.state())
            if session.finished:
                break

The training thread only copies fragments, applies merged weights and reads small state. Everything
else runs in the background, and the next `step` raises its errors.

Calls go one way: `Session`, then its loop, the policy for the length, and the member of the run.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import TracebackType
from typing import Any, TypeVar, get_args

import torch

from decodiloco.config import RunConfig
from decodiloco.config.changes import changed_settings
from decodiloco.config.rate_schedule import SCHEDULE_KEYS, learning_rate
from decodiloco.config.times import LEAVE_SECONDS_MAX
from decodiloco.learner.inner_rate import InnerRate
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.membership import StepReport
from decodiloco.learner.step_hook import Loss, LossReader, MicroBatches, StepHook
from decodiloco.learner.tensors.user_model import OutsideWatch, UserModel
from decodiloco.process.host import REAL_HOST, Host
from decodiloco.process.launch import Launch
from decodiloco.process.signals import watching_signals
from decodiloco.session import warn
from decodiloco.session.alone import AloneLoop, AloneMember
from decodiloco.session.averages import AverageHorizon
from decodiloco.session.data_order import DataSource, ResumableBatches
from decodiloco.session.evaluation import ShownWeights, ValidationResults
from decodiloco.session.loop import SharedLoop
from decodiloco.session.lost_best import LostBestWatch
from decodiloco.session.policy import OwnLength, SharedLength
from decodiloco.session.siblings import AFTER_EVALUATION, LAST_LINES
from decodiloco.session.variables import VariableWatch
from streams.codec import pack, unpack
from streams.errors import UsageError
from streams.event_parts import CURSOR_BYTES_MAX

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class SessionClock:
    """The run's progress, for schedules, as of the newest merge in this learner's model.

    `step` counts merges, `tokens` is what all learners had trained when that merge's round opened,
    and `closing` is true when the run is about to end.
    """

    step: int
    tokens: int
    closing: bool


Clock = SessionClock  # its released name


class Session:
    """A learner's membership in a run: the context manager that `join` returns.

    Call all methods on the training thread, between two optimizer steps, and on every rank.

    A script that has stated its length needs no `with`. On SIGTERM it leaves and exits, so no
    unfinished model is saved.
    """

    def __init__(
        self,
        trained: UserModel,
        policy: OwnLength,
        loop: SharedLoop | AloneLoop | None = None,
        host: Host = REAL_HOST,
        greater_is_better: bool = False,
    ) -> None:
        self.length = policy.length
        self._model, self._policy, self._host = trained.module, policy, host
        self._member = policy.member
        self._loop = loop  # hands out batches or steps; None if the caller draws its own
        self._is_alone = isinstance(self._member, AloneMember)
        self._losses = LossReader()
        self._rate = InnerRate(trained.optimizers)
        is_watched = host is REAL_HOST and not self._is_alone  # a simulation has many learners here
        self._outside = OutsideWatch(trained) if is_watched else None
        self._trained, is_restart = trained, self._member.view.is_restart
        self._variables = VariableWatch(trained, is_restart) if is_watched else None
        self._results = ValidationResults(greater_is_better, policy.progress)
        self._weights, self._averages = ShownWeights(trained, self._member), AverageHorizon(trained)
        self._best = LostBestWatch(trained.state, self._weights.turns.stage_file, is_restart)
        self._numbers, self._has_paused = list[float](), False  # see `_has_new_state`
        self._hook: StepHook | None = None
        self._knows_settings = policy.scales_rates  # or the loop reads them, or was told to
        self._report: Callable[[float], None] | None = None  # within `merged_weights`
        self._stays = False  # in the run after its end, to evaluate the final model
        if isinstance(policy, SharedLength):
            self._stay()
        if isinstance(loop, SharedLoop):
            loop.on_resume = self.resume_training
            loop.is_evaluating = lambda: self._report is not None
        if self.finished:
            self._weights.finish(may_train=False)

    @property
    def is_main(self) -> bool:
        """Whether this is the first rank of this folder's main learner: the one to save files."""
        self._best.may_save = is_main = self._weights.turns.is_main
        return is_main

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
        self._knows_settings = True
        opened, changed = self._member.opened, self._member.view.changed
        return changed_settings(opened, changed) if changed else opened

    @property
    def lr(self) -> float:
        """The learning rate that `[run.training]` and `[run.end]` give for the next step."""
        return learning_rate(self.settings, self.clock.step, self.clock.tokens)

    def epochs(self, start: int = 0) -> Iterator[tuple[int, Any]]:
        """Yields the number of each epoch, from `start`, and this learner's batches of it.

        Epochs that the run has already finished are skipped. After the loop, the model has the
        final weights. The batches behave like the loader, but `len` counts only this learner's.
        """
        if self._loop is None or not self._loop.has_data:
            raise UsageError("session.epochs: pass `data` and `epochs` to decodiloco.join")
        return self._loop.epochs(start)

    def steps(self) -> Iterator[int]:
        """Yields the step at which the script alone would be, until the model is the final one.

        To keep up with the run, it skips or repeats numbers. Tests of `step` or `step + 1` for a
        multiple of 50 still hold; with a divided batch, for one of 5 or 8. The last number may come
        several times.
        """
        if self._loop is None or self._loop.has_data:
            raise UsageError("session.steps: pass `steps` and `tokens_per_step` to join")
        return self._loop.steps()

    def batch_size(self, whole: int) -> int:
        """The rows to draw for a step of `steps`, if the script alone draws `whole`.

        Ask in every step. It is `whole` in an evaluation, and without `split_batches=True`.
        """
        if not hasattr(whole, "__index__") or whole < 1:
            raise UsageError(f"session.batch_size: pass a whole number above 0, not {whole!r}")
        if self._loop is None or self._loop.has_data:
            raise UsageError("session.batch_size: pass `steps` and `tokens_per_step` to join")
        is_training = self._report is None and not self._member.view.has_ended
        if is_training and isinstance(self._loop, SharedLoop):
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
        steps would be wasted: after H steps while `learners_min` is not met, and at `end.tokens`.

        If `join` was given a length, the session knows `tokens` and `cursor`; leave them out.

        Each rank passes its own tokens and loss; the cursor is that of rank 0. A rank that got a
        stop signal passes `leave`, which sets `leave_reason` on all ranks at this step.

        These errors end the session: ModelUnfit if parameters were replaced, moved or unfrozen,
        RankFailed, DeviceFailed, LifeEnded if a newer incarnation of this id has joined,
        Orphaned if the run was silent for `orphan_seconds_max` (a checkpoint is made first, if
        possible), Disagreement if the final model differs from the run's, StoreDenied or
        PermissionDenied for a missing permission, and any other background failure.
        """
        if loss is None:
            raise UsageError("session.step: pass the loss, as in session.step(loss=loss)")
        is_training = self._report is None and not self.has_left_early
        if isinstance(self._loop, SharedLoop) and is_training and self._loop.is_extra_step():
            self._weights.hide(has_stepped=True)
            if self.finished:
                self._weights.restore_final()
            return
        if tokens is None:
            if self._loop is None:
                raise UsageError("session.step: pass `tokens`, or state a length in `join`")
            tokens = self._loop.tokens
        self._check_report("step", tokens, leave)
        if self._hook is not None:
            raise UsageError("session.step: the attached optimizer calls it; use session.record")
        self._step(int(tokens), loss, _pack_cursor("step", cursor), leave)

    def evaluate(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Calls `function` while the model holds the merged weights, and records its loss.

        The validation loss is its result, the first item of a tuple, or `val_loss`, `eval_loss`,
        `val` or `loss` of a dict; under several ranks, that of rank 0. It runs in evaluation mode
        and without gradients. Meanwhile the host holds a copy of the learner's own weights.

        In `epochs` or `steps`, the merged weights stay until training goes on, to be saved.
        """
        if self._is_alone:
            return function(*args, **kwargs)
        modes = {module: module.training for module in self._model.modules()}
        try:
            self._model.eval()
            with self.merged_weights() as report, torch.no_grad():
                result = function(*args, **kwargs)
                name = getattr(function, "__name__", "the evaluation")
                if (value := self._results.read(result, name, self.finished)) is not None:
                    report(value)
        finally:
            for module, mode in modes.items():
                module.training = mode
        return result

    @contextmanager
    def merged_weights(self) -> Iterator[Callable[[float], None]]:
        """In this block the model holds the weights of a recent merge, to save or evaluate them.

        It yields a function that records their validation loss. Only the first loss that a
        learner has for a merge is recorded.
        """
        if self._is_alone:
            yield _ignore
            return
        if self._report is not None:  # within another such block
            yield self._report
            return
        if self.has_left_early:
            raise UsageError("this learner has left the run, and has no merged weights")
        if not self.finished:
            self._stay()
            self._weights.show()
            self._has_paused = True
        is_replaced = self.finished and self._weights.changed()  # as by the script's best weights
        self._report = _ignore if is_replaced else self._report_loss
        try:
            yield self._report
        finally:
            self._report = None
            if not self.length.batches:  # the session cannot tell when training goes on
                self._weights.hide()
            elif not self.finished:
                self._weights.keep(bool(self._loop and self._loop.has_batch))
                if self._loop is not None:  # trainers have folders of their own
                    self._weights.turns.take(AFTER_EVALUATION)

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
        self._check_report("record", tokens, leave)
        packed = _pack_cursor("record", cursor)
        if self._is_alone:  # no hook sees the optimizer, so each batch counts as progress
            self._step(int(tokens), loss, packed, leave)
        elif self._hook is None:
            raise UsageError("session.record: call session.attach(optimizer) first")
        else:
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
        _check_reason(reason)
        self._detach()
        with self._policy.leaving(reason):
            if not self._member.view.has_ended:
                self._member.leave(reason, within_seconds)
            elif self._stays:
                self._member.conclude(None)
        self._weights.turns.end(AFTER_EVALUATION)
        self._best.warn_if_replaced(self._results.sign)
        if not (self.finished and Launch.read().stage_file):  # otherwise see `_close_at_exit`
            _STAYING.pop(self, None)
        return self._member.view.has_left

    def close(self) -> None:
        """Leaves, if the session has not ended yet."""
        self.leave(self.leave_reason or "asked")

    # What a trainer's driver asks. Scripts of 0.4 could call these too, so they keep their names.

    @property
    def has_left_early(self) -> bool:
        return self._member.view.has_ended and not self.finished

    def resume_training(self, begins_epoch: bool = False) -> None:
        # The learner gets its own weights back, and its averages what the others' steps add.
        if self.finished and not self._weights.changed():
            self._weights.restore_final()  # the loop has updated its averages once more
        elif isinstance(self._policy, SharedLength) and not self.finished:
            self._has_paused |= begins_epoch
            self._averages.look(self._policy.own_steps, begins_epoch)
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
        self._policy.note_error(error)
        if isinstance(error, Exception) and not self._member.view.has_ended:
            self._member.fail(error)
        self.close()

    def _check_report(self, call: str, tokens: int, leave: LeaveReason | None) -> None:
        if self._member.view.has_ended:
            raise UsageError("this session has ended; stop when `session.finished`, or rejoin")
        if self._report is not None:
            raise UsageError(f"session.{call}: the merged weights must not be trained")
        if tokens < 0:
            raise UsageError(f"session.{call}: tokens must be >= 0, got {tokens}")
        if leave is not None:
            _check_reason(leave)

    def _report_loss(self, value: float) -> None:
        loss = self._results.sign * float(value)
        self._best.note(loss)
        if not self.finished:
            self._member.report_loss(loss)
        elif self._stays:
            self._member.conclude(loss)
        else:
            self._host.logger("learner").warning(
                "this learner has left the run, so the loss is not recorded; a learner stays for "
                "the final evaluation if it has evaluated before"
            )

    def _has_new_state(self) -> bool:
        """Whether an evaluation or an epoch has changed a registered number, such as the best."""
        before, has_paused, self._has_paused = self._numbers, self._has_paused, False
        self._numbers = self._trained.state.numbers() if has_paused else before
        return self._numbers != before

    def _stay(self) -> None:
        if not self._stays and threading.current_thread() is threading.main_thread():
            _STAYING[self] = os.getpid()
            # Unlike `atexit`, this runs while threads can still be started.
            threading._register_atexit(_close_at_exit)  # type: ignore[attr-defined]  # private
        self._stays = True

    def _step(self, tokens: int, loss: Loss, cursor: bytes, leave: LeaveReason | None) -> None:
        member, rate = self._member, self._rate
        if self._loop is not None:
            cursor = self._loop.end_step(tokens, cursor)
        self._weights.hide(has_stepped=True)
        self.resume_training()
        with self._policy.stepping(leave) as leave:
            factor = self._policy.rate_factor()
            rates = rate.share_of_peak(), rate.current * factor, rate.of_adam * factor
            self._results.note_step(loss := self._losses.read(loss))
            draws = self._variables.after_step(loss) if self._variables else 0
            is_drawing = self._loop and not self._loop.has_data
            tokens, work = self._policy.work(tokens, loss, draws if is_drawing else 0)
            more = self._stays, work, self._has_new_state()
            member.step(StepReport(tokens, loss, cursor, leave, *rates, *more))
            self._warn_of_unread_rate()
            if self._outside is not None:
                self._outside.after_step()
            owes_step = self._loop and self._loop.owes_step and member.view.progress == 1
            if member.view.is_held and not owes_step:
                self._policy.note_hold()
                with watching_signals() as signals:
                    while member.view.is_held:
                        member.hold(bool(signals))
        if self.finished and self._stays:
            is_done = isinstance(self._loop, SharedLoop) and not self._loop.may_train_on
            self._weights.finish(self._loop is not None, is_done and self._policy.is_hooked)
        if self._policy.handles_sigterm and self.leave_reason == "preempted" and not self.finished:
            self.leave("preempted")
            raise SystemExit(128 + signal.SIGTERM)

    def _report_step(self, done: MicroBatches) -> None:
        try:
            self._step(done.tokens, done.loss, done.cursor, done.leave)
        finally:
            if self._member.view.has_ended:
                self._detach()

    def _warn_of_unread_rate(self) -> None:
        changed = () if self._knows_settings else self._member.view.changed
        if any(key in ("training.lr", *SCHEDULE_KEYS) for key, _ in changed):
            self._knows_settings = True
            self._host.logger("learner").warning(
                "the run's learning rate or end was changed, but this loop keeps its own schedule; "
                "to follow the run, read session.lr or session.settings in every step"
            )

    def _detach(self) -> None:
        if self._hook is not None:
            self._hook.remove()
            self._hook = None


_STAYING: dict[Session, int] = {}  # with their pids, since a loader's forked workers exit too


def _close_at_exit() -> None:
    error = getattr(sys, "last_value", None)
    for session in [each for each, pid in _STAYING.items() if pid == os.getpid()]:
        session.__exit__(error and type(error), error, None)
        if session.finished and session._weights.changed():
            Launch.read().mark("replaced")
        session._weights.turns.end(LAST_LINES)  # Python and torch take a while to exit


def _ignore(loss: float) -> None:
    pass


def _check_reason(reason: str) -> None:
    if reason not in get_args(LeaveReason):
        raise UsageError(f"leave as 'asked', 'preempted' or 'failed', not as {reason!r}")


def _pack_cursor(call: str, cursor: Any) -> bytes:
    if cursor is None:
        return b""
    try:
        packed = pack(cursor)
    except (TypeError, ValueError, OverflowError) as error:
        raise UsageError(f"session.{call}: cursor is not a msgpack value: {error}") from None
    if len(packed) > CURSOR_BYTES_MAX:
        raise UsageError(
            f"session.{call}: cursor must be at most {CURSOR_BYTES_MAX} bytes, got {len(packed)}"
        )
    return packed
