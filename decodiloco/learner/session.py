"""The public API of a learner: join a run from any training loop.

    with decodiloco.join("run.toml", learner="a", model=model, optimizer=optimizer) as session:
        for batch in batches_from(session.cursor):
            loss = train_one_step(model, optimizer, batch)
            session.step(tokens=batch.numel(), loss=loss, cursor=batches.state())
            if session.finished:
                break

The training thread only copies fragments, adopts versions and reads small state. Everything else
runs in the background, and the next `step` raises its errors.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, TypeVar, get_args

import torch
from torch import nn

from decodiloco.config import Config, RunConfig
from decodiloco.config.changes import changed_settings
from decodiloco.config.rate_schedule import SCHEDULE_KEYS, learning_rate
from decodiloco.config.times import LEAVE_SECONDS_MAX
from decodiloco.connect.backends import Backends
from decodiloco.fragments.part import local_tensor
from decodiloco.fragments.untrained import add_shards, untrained_shards
from decodiloco.learner.device_link import is_gpu
from decodiloco.learner.inner_rate import InnerRate
from decodiloco.learner.joining import as_config
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.members import join_as_rank
from decodiloco.learner.membership import Member, Membership, StepReport
from decodiloco.learner.ranks.wire import Wire, find_group
from decodiloco.learner.runtime import LearnerRuntime
from decodiloco.learner.step_hook import Loss, MicroBatches, StepHook
from decodiloco.learner.tensors.model import LearnerTensors
from decodiloco.learner.tensors.user_model import (
    Masters,
    OnAdopt,
    OutsideWatch,
    UserModel,
    as_optimizers,
    mark_kept,
)
from decodiloco.process.host import REAL_HOST, Host
from decodiloco.process.signals import watching_signals
from decodiloco.store.run.opening import Opening
from streams.codec import pack, unpack
from streams.errors import AskedWrongly
from streams.event_parts import CURSOR_BYTES_MAX
from streams.subjects import check_name

T = TypeVar("T")

LOSS_KEYS = ("val_loss", "eval_loss", "val", "loss")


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


def join(
    config: Path | str | Config,
    learner: str | None,
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Iterable[torch.optim.Optimizer],
    places: Backends | None = None,
    *,
    group: torch.distributed.ProcessGroup | None = None,
    masters: Masters | None = None,
    on_adopt: OnAdopt | None = None,
) -> Session:
    """`decodiloco.join` for a loop that keeps its own length, schedule and data."""
    trained = UserModel(model, as_optimizers(optimizer), masters or {}, on_adopt)
    member = join_member(as_config(config), learner, trained, places, group)
    return Session(member, REAL_HOST if places is None else places.host, trained.optimizers, model)


def join_member(
    config: Config,
    learner: str | None,
    trained: UserModel,
    places: Backends | None,
    group: torch.distributed.ProcessGroup | None,
) -> Member:
    """Joins as a whole learner, or as one of its ranks."""
    learner = config.here.id if learner is None else learner
    if learner is None:
        raise AskedWrongly("this learner has no id: pass `learner`, or set here.id in the config")
    check_name(learner, "learner")
    model = trained.module
    mark_kept(model, trained.masters.values())
    host = REAL_HOST if places is None else places.host
    ranks = find_group("join", f"learner {learner} of run {config.run.name}", model, group, host)
    if ranks is not None:
        return join_as_rank(config, learner, trained, Wire(ranks, host), places)

    def open_tensors(opening: Opening) -> LearnerTensors:
        tensors = LearnerTensors(opening, trained)
        trained.check_untrained(opening, lambda *given: add_shards([untrained_shards(*given)]))
        return tensors

    return Membership(LearnerRuntime(config, learner, places), open_tensors)


class Session:
    """A learner's membership in a run: the context manager that `join` returns.

    Call all methods on the training thread, between two optimizer steps, and on every rank.
    """

    def __init__(
        self,
        member: Member,
        host: Host = REAL_HOST,
        optimizers: Sequence[torch.optim.Optimizer] = (),
        model: nn.Module | None = None,
    ) -> None:
        self._model = nn.Module() if model is None else model
        self._host = host
        self._member = member
        self._losses = LossReader()
        self._rate = InnerRate(optimizers)
        self._outside = OutsideWatch(optimizers) if host is REAL_HOST and optimizers else None
        self._hook: StepHook | None = None
        self._knows_settings = False  # the loop reads them, or was told to
        self._shown_losses: list[float] | None = None  # while the model has the merged weights
        self._stays = False  # in the run after its end, to evaluate the final model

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

        `step` and `tokens` change only on joining and on adoption, so a schedule based on them can
        be recomputed from the tape. `closing` changes at the latest in the next `step`.
        """
        return SessionClock(*self._member.view.clock)

    @property
    def progress(self) -> float:
        """How much of the run is done, from 0 to 1; 0 while it has no end.

        It includes this learner's newest steps, so it is smoother than `clock` and ahead of it.
        """
        return self._member.view.progress or 0.0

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

        Epochs that the run has passed are left out. After the last one the model is the run's
        final one. The batches have the loader's attributes, and the length of the whole epoch.
        """
        raise AskedWrongly("session.epochs: pass `data` and `epochs` to decodiloco.join")

    def steps(self) -> Iterator[int]:
        """Yields the step at which the script alone would be, until the model is the final one.

        Numbers are skipped for the other learners' steps. Round ones are kept: tests of `step` or
        `step + 1` for a multiple of 50 still hold. The last number may come several times.
        """
        raise AskedWrongly("session.steps: pass `steps` and `tokens_per_step` to join")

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
            raise AskedWrongly("session.step: pass the loss, as in session.step(loss=loss)")
        tokens = self._counted_tokens() if tokens is None else tokens
        self._check_report("step", tokens, leave)
        if self._hook is not None:
            raise AskedWrongly("session.step: the attached optimizer calls it; use session.record")
        self._step(int(tokens), loss, _pack_cursor("step", cursor), leave)

    def evaluate(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Calls `function` while the model holds the merged weights, and records the held-out loss.

        That is its result, the first item of a tuple, or `val_loss`, `eval_loss`, `val` or `loss`
        of a dict; under several ranks, that of rank 0. It runs in evaluation mode and without
        gradients. Meanwhile the host holds a copy of the learner's own weights.
        """
        modes = {module: module.training for module in self._model.modules()}
        try:
            self._model.eval()
            with self.merged_weights() as report, torch.no_grad():
                result = function(*args, **kwargs)
                report(_held_out_loss(result))
        finally:
            for module, mode in modes.items():
                module.training = mode
        return result

    @contextmanager
    def merged_weights(self) -> Iterator[Callable[[float], None]]:
        """In this block the model holds the weights of a recent merge, to save or evaluate them.

        Its value is a function that records their held-out loss. Only the first loss that a
        learner has for a merge is recorded.
        """
        member, losses = self._member, list[float]()
        if self._shown_losses is not None:  # within another such block
            yield self._shown_losses.append
            return
        if not member.view.has_ended:
            self._stay()
            member.show_merged()
            self._shown_losses = losses
            try:
                yield losses.append
            finally:
                self._shown_losses = None
                member.hide_merged(next(map(float, losses), None))
            return
        if not self.finished:
            raise AskedWrongly("this learner has left the run, and has no merged weights")
        yield losses.append
        if losses and not self._stays:
            self._host.logger("learner").warning(
                "this learner has left the run, so the loss is not recorded; a learner stays for "
                "the final evaluation if it has evaluated before"
            )
        elif losses:
            member.conclude(float(losses[0]))

    def attach(self, optimizer: torch.optim.Optimizer | Iterable[torch.optim.Optimizer]) -> None:
        """Makes `optimizer.step()` do the work of `step`, and raise its errors. See `record`.

        Several optimizers count as one step when all have stepped. The micro-batches of a step
        that a gradient scaler skips count towards the next. The hooks end with the session.
        """
        if self._hook is not None:
            raise AskedWrongly("session.attach: call it once, with a list of all optimizers")
        if not self._member.view.has_ended:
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
        if self._hook is None:
            raise AskedWrongly("session.record: call session.attach(optimizer) first")
        self._hook.record(int(tokens), loss, _pack_cursor("record", cursor), leave)

    def leave(
        self, reason: LeaveReason = "asked", within_seconds: float = LEAVE_SECONDS_MAX
    ) -> bool:
        """Writes a checkpoint, sends `LearnerLeft` and ends the session. The run continues.

        The checkpoint also goes to the store if that fits the time, at the rate of the last deltas.

        Returns whether the message is on the tape or in the inbox for the next leader. Waits at
        most `within_seconds`, even if store, network or GPU hang; a checkpoint that does not fit
        is given up. Do not call it from a signal handler: set a flag there, and call this between
        two steps.
        """
        _check_reason(reason)
        self._detach()
        if not self._member.view.has_ended:
            self._member.leave(reason, within_seconds)
        elif self._stays:
            self._member.conclude(None)
        _STAYING.pop(self, None)
        return self._member.view.has_left

    def close(self) -> None:
        """Leaves, if the session has not ended yet."""
        self.leave(self.leave_reason or "asked")

    def __enter__(self) -> Session:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if isinstance(error, Exception) and not self._member.view.has_ended:
            self._member.fail(error)
        self.close()

    def _check_report(self, call: str, tokens: int, leave: LeaveReason | None) -> None:
        if self._member.view.has_ended:
            raise AskedWrongly("this session has ended; stop when `session.finished`, or rejoin")
        if self._shown_losses is not None:
            raise AskedWrongly(f"session.{call}: the merged weights must not be trained")
        if tokens < 0:
            raise AskedWrongly(f"session.{call}: tokens must be >= 0, got {tokens}")
        if leave is not None:
            _check_reason(leave)

    def _stay(self) -> None:
        if not self._stays and threading.current_thread() is threading.main_thread():
            _STAYING[self] = os.getpid()
            # Unlike `atexit`, this runs while threads can still be started.
            threading._register_atexit(_close_at_exit)  # type: ignore[attr-defined]  # private
        self._stays = True

    def _step(self, tokens: int, loss: Loss, cursor: bytes, leave: LeaveReason | None) -> None:
        member, rate, factor = self._member, self._rate, self._rate_factor()
        rates = rate.share_of_peak(), rate.current * factor, rate.of_adam * factor
        member.step(StepReport(tokens, self._losses.read(loss), cursor, leave, *rates, self._stays))
        self._warn_of_unread_rate()
        if self._outside is not None:  # a simulation has other processes in this one
            self._outside.after_step()
        if member.view.is_held:
            with watching_signals() as signals:
                while member.view.is_held:
                    member.hold(bool(signals))

    def _counted_tokens(self) -> int:
        raise AskedWrongly("session.step: pass `tokens`, or state a length in decodiloco.join")

    def _rate_factor(self) -> float:
        return 1.0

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


def _held_out_loss(result: Any) -> float:
    if isinstance(result, Mapping):
        result = next((result[key] for key in LOSS_KEYS if key in result), result)
    try:
        return float(result[0] if isinstance(result, tuple) else result)
    except (TypeError, ValueError, IndexError, RuntimeError):
        raise AskedWrongly(
            "session.evaluate: the function must return the held-out loss, a tuple that begins "
            f"with it, or a dict with one of the keys {', '.join(LOSS_KEYS)}; got {result!r:.80}"
        ) from None


def _check_reason(reason: str) -> None:
    if reason not in get_args(LeaveReason):
        raise AskedWrongly(f"leave as 'asked', 'preempted' or 'failed', not as {reason!r}")


def _pack_cursor(call: str, cursor: Any) -> bytes:
    if cursor is None:
        return b""
    try:
        packed = pack(cursor)
    except (TypeError, ValueError, OverflowError) as error:
        raise AskedWrongly(f"session.{call}: cursor is not a msgpack value: {error}") from None
    if len(packed) > CURSOR_BYTES_MAX:
        raise AskedWrongly(
            f"session.{call}: cursor must be at most {CURSOR_BYTES_MAX} bytes, got {len(packed)}"
        )
    return packed


class LossReader:
    """Reads the loss of a step without making the CPU wait for the device.

    A loss on an accelerator is reported late: by one step, or more if the CPU is far ahead.
    """

    def __init__(self) -> None:
        self._newest: float | None = None
        self._copying: tuple[torch.Tensor, Any] | None = None

    def read(self, loss: float | torch.Tensor) -> float:
        """The newest loss that is known on the host."""
        if not isinstance(loss, torch.Tensor):
            return float(loss)
        loss = local_tensor(loss)
        return self.read_late(loss) if is_gpu(loss.device) else float(loss)

    def read_late(self, loss: torch.Tensor) -> float:
        """Starts an asynchronous copy, and returns an earlier one. Only the first call waits."""
        if self._newest is None:
            self._newest = float(loss)
        if self._copying is not None:
            copy, copied = self._copying
            if not copied.query():
                return self._newest
            self._newest = float(copy)
        backend = torch.get_device_module(loss.device)
        copy, copied = loss.to("cpu", non_blocking=True, copy=True), backend.Event()
        copied.record(backend.current_stream(loss.device))
        self._copying = copy, copied
        return self._newest
