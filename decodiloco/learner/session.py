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

from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any

import torch
from torch import nn

from decodiloco.backends import Backends
from decodiloco.config import Config
from decodiloco.config.times import LEAVE_SECONDS_MAX
from decodiloco.errors import Disagreement, LifeEnded, Orphaned, Quarantined
from decodiloco.learner.joining import as_config
from decodiloco.learner.leaving import leave_run
from decodiloco.learner.runtime import LearnerRuntime
from decodiloco.learner.state import LeaveReason
from streams.codec import pack, unpack
from streams.errors import AskedWrongly
from streams.event_parts import CURSOR_BYTES_MAX
from streams.subjects import check_name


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
    learner: str,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    places: Backends | None = None,
) -> Session:
    """Joins a run as `learner` and overwrites the model with the run's newest parameters.

    The optimizer's state comes from this learner's last checkpoint, else from the newest one of any
    learner within the last H run steps, else it starts fresh. A later join with the same id ends
    this session. If the run is closed, the model gets its final parameters and `finished` is true.

    Raises AskedWrongly if the run is not open, ConfigDiffers or LayoutDiffers if config or model do
    not match the run, ModelUnfit for an unsupported model, and Orphaned if no syncer admits the
    learner within `orphan_seconds_max`.

    `places` are open backends to use instead of the config's addresses; they are left open.
    """
    runtime = LearnerRuntime(as_config(config), check_name(learner, "learner"), places)
    try:
        runtime.start(model, optimizer)
        return Session(runtime)
    except BaseException:
        runtime.close()
        raise


class Session:
    """A learner's membership in a run: the context manager that `join` returns.

    Call all methods on the training thread, between two optimizer steps.
    """

    def __init__(self, runtime: LearnerRuntime) -> None:
        self._runtime = runtime
        self._core = runtime.core
        self._stepped_seconds = self._runtime.host.monotonic()
        self._ended = False
        self._finished = False
        self._has_left = False
        if not runtime.core.state.incarnation:
            self._check_digest(runtime.core.digest())
            self._end(finished=True)

    @property
    def finished(self) -> bool:
        """Whether the run is closed and the model holds its final parameters, as recorded."""
        return self._finished

    @property
    def incarnation(self) -> int:
        """The position of this session's `LearnerJoined`; 0 if the run was already closed."""
        return self._core.state.incarnation

    @property
    def slot(self) -> int:
        """How many distinct learners joined before this one first did: picks the data shard."""
        joined = self._core.state.joined
        return joined.slot if joined is not None else 0

    @property
    def cursor(self) -> Any:
        """Where to resume in the data: the cursor of the last admitted message; None at first.

        Lists come back as tuples.
        """
        packed = self._core.state.cursor
        return unpack(packed, CURSOR_BYTES_MAX) if packed else None

    @property
    def clock(self) -> SessionClock:
        """The run's progress as of the newest merge in this model.

        `step` and `tokens` change only on joining and on adoption, so a schedule based on them can
        be recomputed from the tape. `closing` changes as soon as the event arrives.
        """
        state = self._core.state
        return SessionClock(state.clock.step, state.clock.tokens, state.closing)

    def step(self, tokens: int, loss: float | torch.Tensor, cursor: Any = None) -> None:
        """Reports one optimizer step on `tokens` tokens, without waiting for the network.

        Call it after `optimizer.step()`, never between forward and backward: it writes merged
        fragments into the live parameters. `loss` is in nats per token; `cursor` is any msgpack
        value up to 1 KiB that says where to resume in the data. At the end of the run it waits
        until `LearnerLeft` is on the tape, and `finished` becomes true.

        These errors end the session: LifeEnded if a newer incarnation of this id has joined,
        Orphaned if the run was silent for `orphan_seconds_max` (a checkpoint is stored first, if
        possible), Disagreement if the final model differs from the run's, StoreDenied or
        PermissionDenied for a missing permission, and any other background failure.
        """
        if self._ended:
            raise AskedWrongly("this session has ended; stop when `session.finished`, or rejoin")
        packed = _pack_cursor(cursor)
        if tokens < 0:
            raise AskedWrongly(f"session.step: tokens must be >= 0, got {tokens}")
        self._check()
        now_seconds = self._runtime.host.monotonic()
        self._core.step(
            tokens=int(tokens),
            loss=float(loss.detach() if isinstance(loss, torch.Tensor) else loss),
            cursor=packed,
            step_seconds=now_seconds - self._stepped_seconds,
            since_seconds=max(0.0, now_seconds - self._runtime.round_opened_seconds),
        )
        self._stepped_seconds = now_seconds
        self._runtime.notify()
        if self._core.state.final:
            self._finish()

    def leave(
        self, reason: LeaveReason = "asked", within_seconds: float = LEAVE_SECONDS_MAX
    ) -> bool:
        """Stores a checkpoint, sends `LearnerLeft` and ends the session. The run continues.

        Returns whether the message is on the tape or in the inbox for the next leader. Waits at
        most `within_seconds`, even if store or network hang. Do not call it from a signal handler:
        set a flag there, and call this between two steps.
        """
        if not self._ended:
            try:
                if self._core.state.is_active:
                    result = leave_run(self._runtime, reason, within_seconds)
                    self._has_left = result.is_delivered
                    self._runtime.log_info(
                        "leaves", is_kept=result.is_delivered, checkpoint=result.checkpoint_status
                    )
            finally:
                self._end()
        return self._has_left

    def close(self) -> None:
        """Leaves, if the session has not ended yet."""
        self.leave("asked")

    def __enter__(self) -> Session:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        is_failure = kind is not None and issubclass(kind, Exception)
        self.leave("failed" if is_failure else "asked")

    def _check(self) -> None:
        self._check_incarnation()
        try:
            self._runtime.raise_failure()
        except BaseException:
            self._end()
            raise
        why = self._runtime.orphaned_reason
        if why:
            try:
                result = leave_run(self._runtime, "failed", LEAVE_SECONDS_MAX)
            finally:
                self._end()
            raise Orphaned(f"{why} ({result.checkpoint_status})")

    def _check_incarnation(self) -> None:
        state = self._core.state
        if state.quarantined_for:
            self._end()
            raise Quarantined(
                f"run {self._core.run.name}: learner {state.learner} is quarantined since "
                f"position {state.ended_by}, for {state.quarantined_for}; `replay show --learner "
                f"{state.learner}` names each delta that was left out. Fix the machine or its "
                "data, then restart it: a new incarnation has no penalty points"
            )
        if state.ended_by:
            self._end()
            raise LifeEnded(
                f"run {self._core.run.name}: a newer incarnation of learner {state.learner} "
                f"joined at position {state.ended_by}; this one has ended"
            )

    def _finish(self) -> None:
        """Reports the digest of the final model and waits until the tape has it."""
        digest = self._core.digest()
        self._core.request_leave("finished", digest)
        self._runtime.notify()
        timeout_seconds = self._core.run.times.orphan_seconds_max
        try:
            self._runtime.wait(
                lambda: self._core.state.left or bool(self._core.state.ended_by), timeout_seconds
            )
        except BaseException:
            self._end()
            raise
        self._check_incarnation()
        has_left = self._has_left = self._core.state.left
        self._end(finished=has_left)
        self._check_digest(digest)
        if not has_left:
            raise Orphaned(
                f"run {self._core.run.name}: the model is final, but no syncer admitted the last "
                f"message of learner {self._core.state.learner} for {timeout_seconds:.0f} s"
            )

    def _check_digest(self, digest: bytes) -> None:
        closed = self._core.state.closed
        assert closed is not None
        if digest != closed.digest:
            self._finished = False
            raise Disagreement(
                f"run {self._core.run.name}: learner {self._core.state.learner} holds a model of "
                f"digest {digest.hex()[:16]} at the end, the run says {closed.digest.hex()[:16]}; "
                "see `replay verify`"
            )

    def _end(self, finished: bool = False) -> None:
        self._ended = True
        self._finished = finished
        self._runtime.close()


def _pack_cursor(cursor: Any) -> bytes:
    if cursor is None:
        return b""
    try:
        packed = pack(cursor)
    except (TypeError, ValueError, OverflowError) as error:
        raise AskedWrongly(f"session.step: cursor is not a msgpack value: {error}") from None
    if len(packed) > CURSOR_BYTES_MAX:
        raise AskedWrongly(
            f"session.step: cursor must be at most {CURSOR_BYTES_MAX} bytes, got {len(packed)}"
        )
    return packed
