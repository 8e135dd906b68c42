"""Turns micro-batches and optimizer steps into calls of `Session.step`.

It serves `session.attach`: the script records each micro-batch, and hooks on the optimizers report
the step. Nothing here makes the CPU wait for a GPU at every step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.optim import Optimizer

from decodiloco.fragments.part import local_tensor
from decodiloco.learner.device_link import is_gpu, start_reading
from decodiloco.learner.machine.state import LeaveReason
from streams.errors import UsageError

# After this many steps in a row in which only some optimizers stepped, the loop is taken to be
# wrong. It is well above the 16 or so that a gradient scaler skips to find its scale.
INCOMPLETE_STEPS_MAX = 100
# The host is hardly ever more steps ahead of the device, so reading a flag this old does not wait.
FLAG_LAG_STEPS = 2
_POST_HOOKS = "_optimizer_step_post_hooks"

Loss = float | torch.Tensor


class MicroBatches:
    """The micro-batches of one optimizer step. Their losses are added on the device."""

    def __init__(self) -> None:
        self.count = 0
        self.tokens = 0
        self.cursor = b""
        self.leave: LeaveReason | None = None
        self._nats: Loss = 0.0  # the sum of the tokens' losses

    def add(self, tokens: int, loss: Loss) -> None:
        """Adds a micro-batch; `loss` is the mean over its tokens."""
        if isinstance(loss, torch.Tensor):
            loss = local_tensor(loss).detach().float()
        self.count += 1
        if tokens:  # the mean over no tokens is NaN
            self.tokens += tokens
            self._nats = self._nats + loss * tokens

    @property
    def loss(self) -> Loss:
        """The mean loss over all tokens; NaN if there are none."""
        return self._nats / self.tokens if self.tokens else float("nan")


class SkippedSteps:
    """Finds the steps that a gradient scaler skips inside a fused optimizer, whose `step` it calls.

    On an accelerator the scaler's flag is read `FLAG_LAG_STEPS` steps late, and that later step is
    left out instead. The lag is fixed, because all ranks must leave out the same step.
    """

    def __init__(self) -> None:
        # The flags on their way to the host, each with its event.
        self._copying: dict[Optimizer, deque[tuple[torch.Tensor, Any]]] = {}

    def is_skipped(self, optimizer: Optimizer) -> bool:
        """Whether to leave this step out. Call it once in a post hook of each step."""
        flag = getattr(optimizer, "found_inf", None)
        if flag is None:
            return False
        flag = local_tensor(flag)
        if not is_gpu(flag.device):
            return bool(flag)
        copying = self._copying.setdefault(optimizer, deque())
        copying.append(start_reading(flag))
        if len(copying) <= FLAG_LAG_STEPS:
            return False
        copy, copied = copying.popleft()
        with torch.get_device_module(flag.device).device(flag.device):
            copied.synchronize()
        return bool(copy)


class StepHook:
    """Calls `report` when every optimizer has stepped since the last micro-batch."""

    def __init__(
        self, given: Optimizer | Iterable[Optimizer], report: Callable[[MicroBatches], None]
    ) -> None:
        is_list = isinstance(given, Iterable) and not isinstance(given, Optimizer)
        several: Any = given if is_list else [given]
        optimizers = {with_hooks(optimizer) for optimizer in several}
        if not optimizers:
            raise UsageError("session.attach: pass at least one optimizer")
        self._report = report
        self._pending = MicroBatches()  # of the coming step
        self._stepped: set[Optimizer] = set()  # since the last micro-batch
        self._skipped = SkippedSteps()
        self._depth = 0  # of nested calls of `step`
        self._incomplete_steps = 0  # in a row, in which only some optimizers stepped
        before, after = map(torch.compiler.disable, (self._before_step, self._after_step))
        self._pre_hooks = [optimizer.register_step_pre_hook(before) for optimizer in optimizers]
        self._post_hooks = {
            optimizer: optimizer.register_step_post_hook(after) for optimizer in optimizers
        }

    def record(self, tokens: int, loss: Loss, cursor: bytes, leave: LeaveReason | None) -> None:
        """Adds a micro-batch to the coming step; see `Session.record`."""
        self._incomplete_steps += bool(self._stepped)
        if self._incomplete_steps >= INCOMPLETE_STEPS_MAX:
            raise UsageError(
                f"session.attach: {INCOMPLETE_STEPS_MAX} times in a row, only some of the "
                "optimizers stepped; if they take turns, attach only the one that steps last"
            )
        self._stepped.clear()
        self._depth = 0  # a step that raised has not called its post hook
        self._pending.add(tokens, loss)
        self._pending.leave = self._pending.leave or leave
        self._pending.cursor = cursor or self._pending.cursor

    def remove(self) -> None:
        for handle in (*self._pre_hooks, *self._post_hooks.values()):
            handle.remove()

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        """Counts the nesting of `step`, and makes `_after_step` the optimizer's last post hook."""
        self._depth += 1  # `super().step()` calls the hooks again
        # Other hooks may still change the parameters, and only the last may remove hooks.
        getattr(optimizer, _POST_HOOKS).move_to_end(self._post_hooks[optimizer].id)

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        """Notes that this optimizer has stepped, and reports the step once all have."""
        self._depth = max(0, self._depth - 1)
        if not self._pending.count:
            # torch.distributed.checkpoint creates an optimizer's state by a step with lr = 0.
            if all(group.get("lr") == 0 for group in optimizer.param_groups):
                return
            raise UsageError(
                f"session.attach: {type(optimizer).__name__} stepped without a batch; call "
                "session.record(tokens, loss) for each micro-batch, before optimizer.step()"
            )
        if self._depth or self._skipped.is_skipped(optimizer):
            return
        self._stepped.add(optimizer)
        if len(self._stepped) == len(self._post_hooks):
            done = self._pending
            self._pending = MicroBatches()
            self._stepped.clear()
            self._incomplete_steps = 0
            self._report(done)


def with_hooks(optimizer: Any) -> Optimizer:
    """The optimizer itself, or the one behind a proxy such as Accelerate's or Lightning's."""
    for candidate in (optimizer, getattr(optimizer, "optimizer", None)):
        has_same_state = getattr(candidate, "state", None) is getattr(optimizer, "state", None)
        if isinstance(candidate, Optimizer) and has_same_state and _POST_HOOKS in vars(candidate):
            return candidate
    raise UsageError(
        f"session.attach: {type(optimizer).__name__} has no step hooks; pass a torch optimizer, "
        "or call session.step after each of its steps"
    )


class LossReader:
    """Reads the loss of a step without making the CPU wait for the device.

    A loss on an accelerator is reported late: by one step, or more if the CPU is far ahead.
    """

    def __init__(self) -> None:
        self._newest: float | None = None  # the last loss that has reached the host
        # The next one, and the event that completes its copy.
        self._copying: tuple[torch.Tensor, Any] | None = None

    def read(self, loss: float | torch.Tensor) -> float:
        """The newest loss that is known on the host."""
        if not isinstance(loss, torch.Tensor):
            return float(loss)
        loss = local_tensor(loss)
        return self.read_late(loss) if is_gpu(loss.device) else float(loss)

    def read_now(self, loss: float | torch.Tensor) -> float:
        """This step's own loss, for which it waits."""
        self._newest = float(local_tensor(loss) if isinstance(loss, torch.Tensor) else loss)
        self._copying = None
        return self._newest

    def read_late(self, loss: torch.Tensor) -> float:
        """Starts an asynchronous copy, and returns an earlier one. Only the first call waits."""
        if self._newest is None:
            self._newest = float(loss)
        if self._copying is not None:
            copy, copied = self._copying
            if not copied.query():
                return self._newest
            self._newest = float(copy)
        self._copying = start_reading(loss)
        return self._newest
