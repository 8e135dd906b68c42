"""Finds the entries of `param_groups` that are state, by watching what `step` changes.

Prodigy, D-Adaptation, schedule-free and apex optimizers count there, next to hyperparameters.
What the user or a scheduler sets between two steps is a hyperparameter, and is never stored.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from typing import Any

import torch
from torch.optim import Optimizer

Group = dict[str, Any]

_ABSENT = object()
_NOT_STATE = ("params", "param_names", "capturable")  # torch.compile sets the last during a step


class GroupCounters:
    """The counters of one optimizer. Holds no reference to it."""

    def __init__(self) -> None:
        self._initial: dict[tuple[int, str], Any] = {}  # by group index and key
        self._before: list[list[tuple[Group, Group]]] = []  # a stack: `super().step()` nests

    def watch(self, optimizer: Optimizer) -> None:
        """Registers step hooks, which stay for the optimizer's lifetime."""
        optimizer.register_step_pre_hook(self._before_step)
        optimizer.register_step_post_hook(self._after_step)

    def get(self, groups: Sequence[Group]) -> list[Group]:
        """The current counters of each group."""
        return [
            {key: value for key, value in group.items() if (index, key) in self._initial}
            for index, group in enumerate(groups)
        ]

    def set(self, groups: Sequence[Group], counters: Sequence[Group]) -> None:
        """Writes counters into the groups; all others go back to their initial values."""
        for (index, key), initial in self._initial.items():
            if initial is _ABSENT:
                groups[index].pop(key, None)
            else:
                groups[index][key] = deepcopy(initial)
        for index, values in enumerate(counters):
            for key, value in values.items():
                self._initial.setdefault((index, key), groups[index].get(key, _ABSENT))
                groups[index][key] = value

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        entries = map(_entries, optimizer.param_groups)
        self._before.append([(_copied(group), _stamp(group)) for group in entries])

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        for index, (values, stamps) in enumerate(self._before.pop()):
            for key, stamp in _stamp(_entries(optimizer.param_groups[index])).items():
                if stamp != stamps.get(key, _ABSENT):
                    self._initial.setdefault((index, key), values.get(key, _ABSENT))


def _entries(group: Group) -> Group:
    return {key: value for key, value in group.items() if key not in _NOT_STATE}


def _copied(value: Any) -> Any:
    """Copies what a step may count in place. Larger tensors are too costly to copy each step."""
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        return value.detach().clone()
    if isinstance(value, dict):
        return {key: _copied(item) for key, item in value.items()}
    return [_copied(item) for item in value] if isinstance(value, list) else value


def _stamp(value: Any) -> Any:
    """Differs after a value is changed. Reads no tensor, which would wait for its device."""
    if isinstance(value, torch.Tensor):
        return id(value), value._version
    if isinstance(value, dict):
        return {key: _stamp(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_stamp(item) for item in value]
    return value if isinstance(value, (int, float, str)) else id(value)
