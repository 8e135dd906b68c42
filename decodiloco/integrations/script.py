"""The session of a script whose length the learners of a run share."""

from __future__ import annotations

import math
import random
import signal
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from typing import Any

import numpy as np
import torch

from decodiloco.config.times import LEAVE_SECONDS_MAX
from decodiloco.integrations.data import DataSource, ResumableBatches, warn
from decodiloco.integrations.dealing import Deal, DealtBatches
from decodiloco.integrations.length import ScriptLength
from decodiloco.integrations.rates import scale_rates
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.membership import Member
from decodiloco.learner.session import Session
from decodiloco.learner.step_hook import Loss, with_hooks
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.process.host import REAL_HOST
from decodiloco.process.launch import Launch
from decodiloco.process.signals import handle_sigterm
from streams.errors import AskedWrongly, RunForked


class ScriptSession(Session):
    """It needs no `with`. On SIGTERM it leaves and exits, so no unfinished model is saved."""

    def __init__(self, member: Member, length: ScriptLength, trained: UserModel) -> None:
        super().__init__(member, REAL_HOST, trained.optimizers, trained.module)
        self.length = length
        self._launch, self._hooks = Launch.read(), ExitStack()
        self._steps = 0
        self._has_sigterm = self._handles_sigterm = self._was_extended = self._has_marked_end = (
            False
        )
        self._stay()
        self._launch.mark("joined")
        if self.finished:
            self._launch.mark("finished")
            return
        with suppress(AskedWrongly):  # without hooks, a changed rate gets a warning instead
            for optimizer in [with_hooks(each) for each in trained.optimizers]:
                scale_rates(optimizer, self._rate_factor, self._hooks)
        self._handles_sigterm = handle_sigterm(self._on_sigterm)

    @property
    def progress(self) -> float:
        """How much of the run is done, from 0 to 1. Without an end: of the script's length."""
        view = self._member.view
        if view.progress is None and self.length.tokens:
            return min(1.0, view.run_tokens / self.length.tokens)
        return view.progress or 0.0

    @property
    def has_left_early(self) -> bool:
        return self._member.view.has_ended and not self.finished

    def next_epoch(self, done: int) -> int:
        """The script's epoch, from 0, for a learner that has ended `done` epochs itself."""
        was_extended, self._was_extended = self._was_extended, False
        return self._epoch_from(0 if was_extended else done) if self.length.batches else done

    def is_epoch_over(self, epoch: int) -> bool:
        """Also when a later end has put the run back into an earlier one."""
        return self._was_extended or self._epoch_from(epoch) > epoch

    def deal(
        self, data: DataSource, cursor: Any, use_state: bool = False, repeats: int = 1
    ) -> ResumableBatches:
        """This learner's batches, without end. A function gives each slot its own loader."""
        if not isinstance(data, Iterable):
            return ResumableBatches(data, self.slot, cursor, use_state)
        tokens = round(self.length.pass_batches * self.length.batch_tokens) or math.inf
        learners = max(self._member.opened.learners_min, self._member.opened.quorum)

        def run_passes() -> int:
            view = self._member.view
            return int((view.run_tokens + view.skipped_tokens) // tokens)

        return DealtBatches(data, Deal(self.slot, learners, run_passes, repeats), cursor, use_state)

    def warn_if_resumed(self, checkpoint_steps: int) -> None:
        if checkpoint_steps and not self.progress:
            warn(
                f"the trainer's checkpoint has {checkpoint_steps} steps, but this run is new: it "
                "trains the script's whole length, from the start of its schedule"
            )

    def leave(
        self, reason: LeaveReason = "asked", within_seconds: float = LEAVE_SECONDS_MAX
    ) -> bool:
        if reason == "asked" and not self._member.view.has_ended:
            warn(
                f"the script stops at {self.progress:.0%} of the run, so its model has this "
                "learner's own weights; `decodiloco export` writes the merged ones"
            )
        elif reason == "preempted":
            self._launch.mark("preempted")
        if not self._has_marked_end:
            self._has_marked_end = True
            self._launch.mark("left")
        with self._hooks:
            return super().leave(reason, within_seconds)

    def __exit__(self, kind: Any, error: BaseException | None, trace: Any) -> None:
        if isinstance(error, AskedWrongly):
            self._launch.mark("refused")
        super().__exit__(kind, error, trace)

    def _step(self, tokens: int, loss: Loss, cursor: bytes, leave: LeaveReason | None) -> None:
        if not self._steps and (self.slot or self._member.view.run_tokens):
            reseed(self)  # this late, a random split of the data is the same for all
        self._steps += 1
        if self._steps == 1:
            self._launch.mark("stepped")
        if self._steps == self._member.opened.inner_steps:
            self._launch.mark("steady")
        epoch = self._epoch_from(0)
        try:
            super()._step(tokens, loss, cursor, "preempted" if self._has_sigterm else leave)
        except RunForked:
            if not self._launch.stage_file:
                raise
            self._launch.mark("steady")  # so the launcher restarts it, however early this came
            raise SystemExit("the host has gone on to a fork; the next start joins it") from None
        self._was_extended |= self._epoch_from(0) < epoch
        if self.finished:
            self._launch.mark("finished")
        elif self._handles_sigterm and self.leave_reason == "preempted":
            self.leave("preempted")
            raise SystemExit(128 + signal.SIGTERM)

    def _epoch_from(self, first: int) -> int:
        reached = int(self.progress * self.length.epochs + 1e-9)
        return min(max(first, reached), math.ceil(self.length.epochs) - 1)

    def _rate_factor(self) -> float:
        if (script_lr := self._member.opened.training.script_lr) is None:
            return 1.0
        return self.settings.training.lr / script_lr

    def _on_sigterm(self, *_: object) -> None:
        if self._member.view.has_ended:
            raise SystemExit(128 + signal.SIGTERM)
        self._has_sigterm = True


def report_loss(metrics: Mapping[str, Any], report: Callable[[float], None], usual: str) -> None:
    """Reports a trainer's metric of the usual name, or else the shortest name with `loss` in it."""
    if names := [name for name in metrics if "loss" in name.lower()]:
        report(float(metrics[usual if usual in names else min(names, key=len)]))
    else:
        warn(f"the run gets no held-out loss, since the evaluation has no metric like {usual}")


def reseed(session: Session) -> None:
    """A script that fixes its seed would draw the same batches on each learner and at each start.

    Each new seed depends on the old state, so ranks that drew alike or differently still do.
    """
    offset = session.incarnation + 65_537 * session.clock.step  # a fork's positions begin anew
    torch.manual_seed(int(torch.randint(2**31, (), device="cpu")) + offset)
    np.random.seed(np.random.randint(2**31) + offset % 2**31)
    random.seed(random.getrandbits(31) + offset)
