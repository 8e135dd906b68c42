"""Finds any model that changes beside the joined one, such as an EMA, a teacher or a value head.

The garbage collector knows every parameter of the process.
"""

from __future__ import annotations

import gc
from typing import Any

import torch
from torch import nn

from decodiloco.session.outside import KEPT, OutsideWatch


class HeapWatch(OutsideWatch):
    """Warns once for each model."""

    def _candidates(self) -> list[torch.Tensor]:
        found = [each for each in gc.get_referrers(nn.Parameter) if type(each) is nn.Parameter]
        return [*found, *super()._candidates()]

    def _describe(self, tensor: torch.Tensor) -> str:
        """By its outermost module that holds no joined model."""
        root = None
        while (parent := _parent(tensor if root is None else root)) is not None:
            if any(each in KEPT for each in parent.modules()):
                break
            root = parent
        if root is None:  # unless an optimizer has it, it is a framework's working copy
            is_optimized = any(each is tensor for each in super()._candidates())
            return super()._describe(tensor) if is_optimized else ""
        self._named.update(map(id, root.parameters()))
        names = (k for table in _tables(root) for k, v in list(table.items()) if v is root)
        name = next((f" `{each}`" for each in names if isinstance(each, str)), "")
        return f"the {type(root).__name__}{name}"


def _tables(*members: object) -> list[dict[Any, Any]]:
    return [each for each in gc.get_referrers(*members) if isinstance(each, dict)]


def _parent(member: object) -> nn.Module | None:
    """A module has its parameters and children in tables, and those in its `__dict__`."""
    tables = _tables(member)
    holders = gc.get_referrers(*tables, *_tables(*tables))
    modules = (each for each in holders if issubclass(type(each), nn.Module))
    members = ((x, (*x._parameters.values(), *x._modules.values())) for x in modules)
    return next((each for each, own in members if any(x is member for x in own)), None)
