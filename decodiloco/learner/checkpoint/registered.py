"""What a script has passed to `join` as `state`: an EMA, the best loss so far, a gradient scaler.

It is part of the learner's checkpoints, like the extra state of a module. An entry whose tensors
have the shapes of the model's, in their order, is a *copy* of the weights.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any

import numpy as np
import torch
from torch import nn

from decodiloco.fragments.part import is_dtensor, local_tensor, part_of
from decodiloco.fragments.trained_tensors import reshard
from decodiloco.learner.checkpoint.format import NESTING_MAX, SCALARS
from decodiloco.store.keys import AVERAGE_PREFIX

BEST_NAME = re.compile(r"best|lowest|min_?(val|loss)|loss_min|max_?acc", re.IGNORECASE)
Pairs = list[tuple[torch.Tensor, torch.Tensor]]  # each a copy, and the model's tensor


class RegisteredState:
    """Tensors and objects are restored in place; a number is replaced in the script's dict."""

    def __init__(self, model: nn.Module, entries: dict[str, Any]) -> None:
        self.entries, self.is_fresh = entries, True  # neither restored nor trained yet
        self.plateaus: list[Any] = []  # schedulers, which the session registers itself
        self._model = model
        reshard(model)
        self.trained = trained = [each for each in model.parameters() if each.requires_grad]
        self.left_out = {*map(address, trained)} - {0}  # these come from the run
        whole = model.state_dict(keep_vars=True) if entries else {}
        self._orders = [_weights(each) for each in (trained, [*model.parameters()], whole)]

    def get_extra_state(self) -> Any:
        return [self._read(self.entries), self._read(self.plateaus)]

    def set_extra_state(self, stored: Any) -> None:
        self.is_fresh = False
        _write([self.entries, self.plateaus], stored)

    def addresses(self) -> set[int]:
        """Of all tensors that come back after a restart."""
        tensors = filter(torch.is_tensor, leaves(self.get_extra_state()))
        return {0, *self.left_out, *map(address, tensors)}

    def numbers(self) -> list[float]:
        found = leaves(self.get_extra_state())
        return [float(x) for x in found if isinstance(x, int | float) or _shape(x) == ()]

    def copies(self) -> dict[str, Pairs]:
        """By entry. Best weights are left out: they belong to this learner's best loss."""
        found = {x: self._pairs(x) for x in self.entries if not BEST_NAME.search(str(x))}
        return {name: pairs for name, pairs in found.items() if pairs}

    def averages(self) -> dict[str, torch.Tensor]:
        """The tensors of those entries, counters included. All learners end with the same."""
        return {
            f"{AVERAGE_PREFIX}{name}/{index}": each.detach()
            for name in self.copies()
            for index, each in enumerate(filter(torch.is_tensor, leaves(self._entry(name))))
            if not is_dtensor(each)
        }

    def _pairs(self, name: str) -> Pairs:
        own = _weights(self._entry(name))
        shapes = [each.shape for each in own]
        for order in self._orders if len(own) >= min(2, len(self._orders[0])) else ():
            for first in range(len(order) - len(own) + 1):  # it may be of a part of the model
                if [each.shape for each in order[first : first + len(own)]] == shapes:
                    return [*zip(own, order[first:], strict=False)]
        return []

    def _entry(self, name: str) -> Any:
        return self._read(self.entries[name], 1)

    def _read(self, value: Any, depth: int = 0) -> Any:
        """As lists and dicts of live tensors and numbers, with None for all else."""
        if isinstance(value, torch.Tensor):
            return None if address(value) in self.left_out else value
        if isinstance(value, (*SCALARS, np.generic)):
            return value.item() if isinstance(value, np.generic) else value
        if isinstance(value, np.ndarray):
            return value.tolist()
        is_joined = value is self._model or isinstance(value, torch.optim.Optimizer)
        if depth == NESTING_MAX or (is_joined and depth > 1):
            return None
        members = value.state_dict() if hasattr(value, "load_state_dict") else value
        read = {key: self._read(each, depth + 1) for key, each in _members(members)}
        return [*read.values()] if isinstance(members, list | tuple) else read or None


def _members(value: Any) -> list[tuple[Any, Any]]:
    """Items or attributes. A key that cannot be stored, such as a parameter, becomes its index."""
    if isinstance(value, list | tuple):
        return [*enumerate(value)]
    items = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
    return [(k if isinstance(k, SCALARS) else at, v) for at, (k, v) in enumerate(items.items())]


def leaves(value: Any) -> Iterator[Any]:
    """Of nested dicts and lists."""
    if isinstance(value, Mapping | list | tuple):
        for _, each in _members(value):
            yield from leaves(each)
    else:
        yield value


def address(tensor: torch.Tensor) -> int:
    """Of its memory, which a detached tensor shares; 0 if it has none."""
    return local_tensor(tensor).data_ptr() if tensor.layout is torch.strided else 0


def _weights(value: Any) -> list[torch.Tensor]:
    return [x for x in leaves(value) if _shape(x) and x.is_floating_point()]


def _shape(value: Any) -> torch.Size | None:
    return value.shape if isinstance(value, torch.Tensor) else None


def _write(live: Any, stored: Any) -> Any:
    """Returns what takes the place of `live`."""
    if stored is None:
        return live
    if isinstance(live, torch.Tensor) and live.shape == _shape(stored):
        local_tensor(live).copy_(stored[part_of(live).slices])
    elif hasattr(live, "load_state_dict"):
        live.load_state_dict(_write(live.state_dict(), stored))
    elif isinstance(live, np.ndarray):
        return np.array(stored, live.dtype)
    elif isinstance(live, list | tuple) and isinstance(stored, list):
        items = [*map(_write, live, stored), *stored[len(live) :]]
        if isinstance(live, tuple):
            return tuple(items)
        live[:] = items
    elif isinstance(live, SCALARS) or not isinstance(stored, dict):
        return stored
    else:
        members = live if isinstance(live, MutableMapping) else vars(live)
        keys = {short: key for (short, _), key in zip(_members(live), members, strict=True)}
        for key, each in ((keys.get(short, short), each) for short, each in stored.items()):
            members[key] = _write(members.get(key), each)
    return live
