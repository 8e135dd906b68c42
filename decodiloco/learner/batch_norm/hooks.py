"""Forward hooks on a user's model, which leave no trace in what is made from it.

A script may pickle, copy or export its model at any time. The result must work without decodiloco,
and TorchScript would try to compile a hook. So a module's table of hooks hides ours from them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

KEY = -1  # in a module's table of hooks; torch's own keys count up from 0


class ModelHooks:
    """At most one hook before and one after the forward pass of each module; they run first."""

    def __init__(self) -> None:
        self.is_paused = False  # while the script evaluates, or its calls are repeated
        self._modules: set[nn.Module] = set()

    def before_forward(self, module: nn.Module, function: Callable[..., Any]) -> None:
        """Calls `function(module, args, kwargs)` before each forward pass."""
        _put_first(module._forward_pre_hooks, self._hook_for(module, function))
        module._forward_pre_hooks_with_kwargs[KEY] = True

    def after_forward(self, module: nn.Module, function: Callable[..., Any]) -> None:
        """Calls `function(module, args, output)` after each forward pass, for a new output."""
        _put_first(module._forward_hooks, self._hook_for(module, function))

    def remove_before(self, module: nn.Module) -> None:
        """Undoes `before_forward`, if it was called."""
        _take_out(module._forward_pre_hooks)
        module._forward_pre_hooks_with_kwargs.pop(KEY, None)

    def close(self) -> None:
        """Takes all hooks out."""
        while self._modules:
            module = self._modules.pop()
            self.remove_before(module)
            _take_out(module._forward_hooks)

    def _hook_for(self, module: nn.Module, function: Callable[..., Any]) -> Callable[..., Any]:
        """It leaves traced code alone, and DataParallel's replicas, which share the tables."""

        def hook(called: nn.Module, *arguments: Any) -> Any:
            if _is_traced() or self.is_paused or called is not module:
                return None
            return function(module, *arguments)

        self._modules.add(module)
        return hook


def _is_traced() -> bool:
    if torch.compiler.is_compiling():
        return True
    is_tracing = torch.jit.is_tracing()  # type: ignore[attr-defined, no-untyped-call]  # implicit export, untyped
    return bool(is_tracing)


def _put_first(table: Any, hook: Callable[..., Any]) -> None:
    """Puts our hook into a module's table, so that only its `items`, which a call reads, has it."""

    def theirs() -> dict[int, Any]:
        return {key: other for key, other in table.items() if key != KEY}

    def reduce(_protocol: int) -> tuple[Any, ...]:
        return OrderedDict, (), None, None, iter(theirs().items())

    table[KEY] = hook
    table.move_to_end(KEY, last=False)
    table.__reduce_ex__ = reduce  # for `pickle` and `copy`
    table.values = lambda: theirs().values()  # for TorchScript


def _take_out(table: Any) -> None:
    if table.pop(KEY, None):
        del table.__reduce_ex__, table.values
