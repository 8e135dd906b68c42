"""Finds any model that changes beside the joined one, such as an EMA, a teacher or a value head.

The garbage collector knows every parameter of the process.
"""

from __future__ import annotations

import gc
from typing import Any

import torch
from torch import nn

from decodiloco.session.check.outside import KEPT, OutsideWatch


class HeapWatch(OutsideWatch):
    """An `OutsideWatch` over all parameters of the process. It warns once for each model."""

    def _candidates(self) -> list[torch.Tensor]:
        """Returns every parameter that the garbage collector knows, and the optimizers' tensors."""
        parameters = [
            value for value in gc.get_referrers(nn.Parameter) if type(value) is nn.Parameter
        ]
        return [*parameters, *super()._candidates()]

    def _describe(self, tensor: torch.Tensor) -> str:
        """Names a tensor by its outermost module that holds no joined model; empty to ignore it."""
        root = None
        while (parent := _parent(tensor if root is None else root)) is not None:
            if any(module in KEPT for module in parent.modules()):
                break
            root = parent
        if root is None:  # unless an optimizer has it, it is a framework's working copy
            is_optimized = any(candidate is tensor for candidate in super()._candidates())
            return super()._describe(tensor) if is_optimized else ""
        self._named.update(map(id, root.parameters()))
        names = (k for table in _tables(root) for k, v in list(table.items()) if v is root)
        name = next((f" `{key}`" for key in names if isinstance(key, str)), "")
        return f"the {type(root).__name__}{name}"


def _tables(*members: object) -> list[dict[Any, Any]]:
    """Returns the dicts that refer to any of `members`."""
    return [holder for holder in gc.get_referrers(*members) if isinstance(holder, dict)]


def _parent(member: object) -> nn.Module | None:
    """Returns the module that has `member` as a direct parameter or child, or None."""
    # A module has its parameters and children in dicts, and those in its `__dict__`.
    tables = _tables(member)
    for holder in gc.get_referrers(*tables, *_tables(*tables)):
        if issubclass(type(holder), nn.Module):
            module: nn.Module = holder
            children = *module._parameters.values(), *module._modules.values()
            if any(child is member for child in children):
                return module
    return None
