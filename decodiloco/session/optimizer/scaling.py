"""Changes an optimizer's rate, momentum and weight decay during its steps, unseen by schedulers."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch

from decodiloco.session.machine.optimizer_factors import OptimizerFactors, for_sparse_adam

Group = dict[str, Any]
Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class ScaledSteps:
    """Hooks that scale an optimizer's settings before each step, and restore them after it.

    `scaling` gives the factors of the next step. These hooks enclose the learner's others, to which
    a change within a step would look like state.
    """

    def __init__(
        self, optimizer: Any, scaling: Callable[[], OptimizerFactors], hooks: ExitStack
    ) -> None:
        self._optimizer = optimizer
        self._scaling = scaling
        self._changes: list[tuple[Group, str, Any, Any]] = []  # group, key, old value and new value
        self._depth = 0  # of nested steps: `super().step()` calls the hooks again
        before, after = map(torch.compiler.disable, (self._before_step, self._after_step))
        first = hooks.enter_context(optimizer.register_step_pre_hook(before))
        optimizer._optimizer_step_pre_hooks.move_to_end(first.id, last=False)
        hooks.enter_context(optimizer.register_step_post_hook(after))

    def recover(self) -> bool:
        """Restores what a failed step has left scaled, and returns whether there was one.

        Call it between steps.
        """
        has_failed = bool(self._changes)
        self._depth = 0
        self._restore()
        return has_failed

    def _before_step(self, _: Any, args: Any, kwargs: Any) -> Arguments | None:
        """Scales the settings. For a step with a closure, returns arguments that wrap it."""
        self._depth += 1
        if self._depth > 1:
            return None
        self._scale()
        if self._changes and kwargs.get("closure"):
            return args, kwargs | {"closure": partial(self._run_unscaled, kwargs["closure"])}
        if self._changes and len(args) == 2 and callable(args[1]):  # `args[0]` is the optimizer
            return (args[0], partial(self._run_unscaled, args[1])), kwargs
        return None

    def _after_step(self, *_: object) -> None:
        """Restores the settings when the outermost step ends."""
        self._depth = max(0, self._depth - 1)
        if not self._depth:
            self._restore()

    def _run_unscaled(self, closure: Callable[[], Any]) -> Any:
        """Calls a step's closure with the script's own settings in place.

        Lightning runs the whole `training_step` as a closure, which may set a rate.
        """
        self._restore()
        loss = closure()
        self._scale()
        return loss

    def _scale(self) -> None:
        """Writes the scaled settings into each parameter group, and remembers the old ones."""
        factors = self._scaling()
        if factors == OptimizerFactors():
            return
        if isinstance(self._optimizer, torch.optim.SparseAdam):
            factors = for_sparse_adam(factors)
        for group in self._optimizer.param_groups:
            for key, value in _scaled(group, factors).items():
                self._changes.append((group, key, group[key], value))
                group[key] = value

    def _restore(self) -> None:
        """Undoes `_scale`."""
        for group, key, old, new in self._changes:
            if group[key] is new:  # otherwise the script has set it since a failed step
                group[key] = old
        self._changes.clear()


def _scaled(group: Group, factors: OptimizerFactors) -> Group:
    """Returns the entries of a group that the factors change, with their new values."""
    if group.get("lr") is None:
        return {}
    values = {"lr": group["lr"] * factors.lr}
    if factors.weight_decay != 1 and "weight_decay" in group:
        values["weight_decay"] = group["weight_decay"] * factors.weight_decay
    power = factors.momentum_power
    if power != 1 and "betas" in group:
        values["betas"] = group["betas"][0] ** power, group["betas"][1]
    elif power != 1 and group["momentum"] < 1:
        values["momentum"] = group["momentum"] ** power
        # SGD sums its gradients, and each shall move the weights as far in the end.
        values["lr"] *= (1 - values["momentum"]) / (1 - group["momentum"])
    return values
