"""Forward hooks on a user's model, which are in place only while it trains on a batch.

A script may pickle, copy or export its model. The result must work without decodiloco, and
TorchScript would try to compile a hook. So ours are taken out between two steps, and a copy that is
made within a step leaves them out.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

# In a module's table of hooks. Torch's own keys count up from 0, and a new one in each step would
# make it compile the model again.
KEY = -1


class ModelHooks:
    """At most one hook before and one after the forward pass of each module; they run first."""

    def __init__(self) -> None:
        self._before: dict[nn.Module, Callable[..., Any]] = {}
        self._after: dict[nn.Module, Callable[..., Any]] = {}
        self._is_attached = True
        self._has_batch = False  # whether `begin_batch` was called in this step

    def before_forward(self, module: nn.Module, function: Callable[..., Any]) -> None:
        """Calls `function(module, args, kwargs)` before each forward pass."""
        self._before[module] = _unless_compiled(function)
        self._attach_to(module)

    def after_forward(self, module: nn.Module, function: Callable[..., Any]) -> None:
        """Calls `function(module, args, output)` after each forward pass, for a new output."""
        self._after[module] = _unless_compiled(function)
        self._attach_to(module)

    def remove_before(self, module: nn.Module) -> None:
        """Undoes `before_forward`, if it was called."""
        self._before.pop(module, None)
        module._forward_pre_hooks.pop(KEY, None)
        module._forward_pre_hooks_with_kwargs.pop(KEY, None)

    def begin_batch(self) -> None:
        """Call it when the script gets a batch to train on."""
        self._has_batch = True
        self._attach()

    def end_step(self) -> None:
        """Takes the hooks out. A loop that does not say when its batches begin keeps them."""
        if self._has_batch:
            self.detach()
        else:
            self._attach()
        self._has_batch = False

    def detach(self) -> None:
        """Takes the hooks out until the next batch."""
        self._is_attached = False
        for module in self._before:
            module._forward_pre_hooks.pop(KEY, None)
            module._forward_pre_hooks_with_kwargs.pop(KEY, None)
        for module in self._after:
            module._forward_hooks.pop(KEY, None)

    def close(self) -> None:
        """Takes the hooks out for good."""
        self.detach()
        self._before.clear()
        self._after.clear()

    def _attach(self) -> None:
        if not self._is_attached:
            self._is_attached = True
            for module in (*self._before, *self._after):
                self._attach_to(module)

    def _attach_to(self, module: nn.Module) -> None:
        if module in self._before:
            _put_first(module._forward_pre_hooks, self._before[module])
            module._forward_pre_hooks_with_kwargs[KEY] = True
        if module in self._after:
            _put_first(module._forward_hooks, self._after[module])


def _unless_compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    """Code that `torch.compile` traces stays as it is."""

    def hook(*arguments: Any) -> Any:
        return None if torch.compiler.is_compiling() else function(*arguments)

    return hook


def _put_first(table: Any, hook: Callable[..., Any]) -> None:
    """Puts our hook into a module's table, and makes `pickle` and `copy` leave it out."""

    def reduce(_protocol: int) -> tuple[Any, ...]:
        theirs = [(key, other) for key, other in table.items() if key != KEY]
        return OrderedDict, (), None, None, iter(theirs)

    table[KEY] = hook
    table.move_to_end(KEY, last=False)
    vars(table).setdefault("__reduce_ex__", reduce)
