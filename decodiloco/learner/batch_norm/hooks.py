"""Hooks on a user's modules that no copy of the model inherits.

A script may pickle or deep-copy its model at any time. That copy must work without decodiloco, and
must not call back into the learner.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle


class _Hook:
    """Marks a hook as ours. Code that `torch.compile` traces stays as it is."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function

    def __call__(self, *arguments: Any) -> Any:
        return None if torch.compiler.is_compiling() else self._function(*arguments)


def before_forward(module: nn.Module, function: Callable[..., Any]) -> RemovableHandle:
    """Calls `function(module, args, kwargs)` before the script's own hooks and the forward pass."""
    _hide_from_copies(module._forward_pre_hooks)
    return module.register_forward_pre_hook(_Hook(function), prepend=True, with_kwargs=True)


def after_forward(module: nn.Module, function: Callable[..., Any]) -> RemovableHandle:
    """Calls `function(module, args, output)`, which may replace the output, before other hooks."""
    _hide_from_copies(module._forward_hooks)
    return module.register_forward_hook(_Hook(function), prepend=True)


def _hide_from_copies(table: dict[int, Any]) -> None:
    """Makes `pickle` and `copy` leave our hooks out of a module's table of hooks."""

    def reduce(_protocol: int) -> tuple[Any, ...]:
        theirs = [(key, hook) for key, hook in table.items() if not isinstance(hook, _Hook)]
        return OrderedDict, (), None, None, iter(theirs)

    vars(table)["__reduce_ex__"] = reduce
