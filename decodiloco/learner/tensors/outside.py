"""Names what a loop trains beside the joined model, such as an EMA, a teacher or a value head.

The run neither merges nor restores it. The garbage collector knows every parameter of the process.
"""

from __future__ import annotations

import gc
import warnings
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.optim import Optimizer

from decodiloco.fragments.part import local_tensor
from decodiloco.learner.checkpoint.model_state import fingerprint

STEPS_FACTOR = 8  # it looks after steps 1, 8, 64, ...; each look may wait for the device
NAMES_PER_LOOK = 4  # finding a name takes several passes over all objects

_KEPT: WeakKeyDictionary[nn.Module, set[int]] = WeakKeyDictionary()


def mark_kept(model: nn.Module, masters: Iterable[torch.Tensor] = ()) -> None:
    """Exempts a model that somebody restores: a session, or an integration."""
    _KEPT[model] = set(map(id, masters))


class OutsideWatch:
    """Warns once for each model or tensor whose values differ between two looks."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers, self._named = optimizers, set[int]()
        self._steps, self._next_look = 0, 1
        self._seen: dict[tuple[int, torch.Size], object] = {}

    def after_step(self) -> None:
        self._steps += 1
        if self._steps < self._next_look:
            return
        self._next_look *= STEPS_FACTOR
        held = {
            id(x): x for each in self._optimizers for g in each.param_groups for x in g["params"]
        }
        found = {id(x): x for x in gc.get_referrers(nn.Parameter) if type(x) is nn.Parameter} | held
        inside = {x for m, more in list(_KEPT.items()) for x in (*map(id, m.parameters()), *more)}
        outside = (x for key, x in found.items() if key not in inside and _has_memory(x))
        tensors = {(id(each), each.shape): each for each in outside}
        before, self._seen = self._seen, {key: fingerprint(x) for key, x in tensors.items()}
        changed = (tensors[key] for key, now in self._seen.items() if before.get(key, now) != now)
        for tensor in islice((x for x in changed if id(x) not in self._named), NAMES_PER_LOOK):
            self._name(tensor, id(tensor) in held)

    def _name(self, tensor: torch.Tensor, is_optimized: bool) -> None:
        """By its outermost module that does not hold a joined model too."""
        root, what = None, f"a tensor of shape {tuple(tensor.shape)} in the optimizer"
        while (parent := _parent(tensor if root is None else root)) is not None:
            if any(each in _KEPT for each in parent.modules()):
                break
            root = parent
        self._named.update(map(id, [tensor] if root is None else root.parameters()))
        if root is not None:
            names = (k for table in _tables(root) for k, v in list(table.items()) if v is root)
            name = next((f" `{each}`" for each in names if isinstance(each, str)), "")
            what = f"the {type(root).__name__}{name}"
        if root is not None or is_optimized:  # others are a framework's working copies
            warnings.warn(
                f"{what} changes in training, but is not part of the joined model, so it is not "
                "merged, and a restart loses it. Save it yourself, or open a run with it as a "
                "submodule: trainable to be merged, or frozen to be in this learner's checkpoints",
                RuntimeWarning,
                stacklevel=1,
            )


def _has_memory(tensor: torch.Tensor) -> bool:
    """FSDP2 keeps its gathered parameters, and frees their storage."""
    local = local_tensor(tensor)
    return local.layout is torch.strided and local.untyped_storage().nbytes() > 0


def _tables(*members: object) -> list[dict[Any, Any]]:
    return [each for each in gc.get_referrers(*members) if isinstance(each, dict)]


def _parent(member: object) -> nn.Module | None:
    """A module has its parameters and children in tables, and those in its `__dict__`."""
    tables = _tables(member)
    holders = gc.get_referrers(*tables, *_tables(*tables))
    modules = (each for each in holders if issubclass(type(each), nn.Module))
    members = ((x, (*x._parameters.values(), *x._modules.values())) for x in modules)
    return next((each for each, own in members if any(x is member for x in own)), None)
