"""What a script has passed to `join` as `state`: an EMA, the best loss so far, a gradient scaler.

It is part of the learner's checkpoints, like the extra state of a module.
"""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Collection, Iterator, Mapping, MutableMapping
from enum import Enum
from logging import Logger
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

from decodiloco.errors import warn
from decodiloco.fragments.part import is_dtensor, local_tensor, part_of
from decodiloco.fragments.trained_tensors import reshard
from decodiloco.learner.checkpoint.format import NESTING_MAX, SCALARS
from decodiloco.store.keys import AVERAGE_PREFIX
from streams.errors import UsageError

# Names under which scripts keep their best result. `save_best` and `min_value` are settings
# instead.
BEST_NAME = re.compile(r"(?i)(?<!save_)best|lowest|min_?(val(?!ue)|loss)|loss_min|max_?acc")
DEPTH_MAX = NESTING_MAX - 2  # leaves room for the outer list, and for the dict of a `Path`
CONSTANTS = (type, Enum, Logger, ModuleType, DataLoader, Dataset)  # that an object may refer to
KIND = "__class__"  # the key of an object's class name, among those of its members
PATH = "__path__"  # the only key of a stored `Path`, and the prefix of one that is a key
INDEX = "__index__"  # the prefix of any other key that cannot be stored, such as a parameter
Pairs = list[tuple[torch.Tensor, torch.Tensor]]  # each a copy, and the model's tensor


class RegisteredState:
    """Tensors and objects are restored in place; a number is replaced in the script's dict."""

    def __init__(
        self, model: nn.Module, entries: dict[str, Any], averages: Collection[str] | None = None
    ) -> None:
        self._declared = averages  # the keys that are averages; None to go by shapes
        self.entries = entries  # the script's own dict
        self.is_restored = False
        self.plateaus: list[Any] = []  # schedulers, which the session registers itself
        self.lowest_loss = math.inf  # of the evaluations that these entries have seen
        self._model = model
        reshard(model)
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        self.trained = trained
        self.left_out = {*map(address, trained)} - {0}  # these come from the run
        whole = model.state_dict(keep_vars=True) if entries else {}
        # The sequences of the model's tensors that a copy may follow.
        self._orders = [_weights(order) for order in (whole, [*model.parameters()], trained)]
        for name, entry in entries.items():
            if self._read(entry) is None and hasattr(entry, "__slots__"):
                raise UsageError(f"join: state[{name!r}] cannot be read; give it a state_dict")
        for name in averages or ():
            if name not in entries or not self._pairs(name):
                raise UsageError(
                    f"join: `averages` names {name!r}, which is no entry of `state` with tensors "
                    'like the model\'s; pass a list of such keys, as in averages=["ema"]'
                )

    def get_extra_state(self) -> Any:
        """All that is registered, as lists and dicts of live tensors and numbers."""
        return [self._read(self.entries), self._read(self.plateaus), self.lowest_loss]

    def set_extra_state(self, stored: Any) -> None:
        """Restores what `get_extra_state` has given."""
        self.is_restored = True
        self.lowest_loss = stored[-1]
        _write([self.entries, self.plateaus], stored)

    def addresses(self) -> set[int]:
        """The addresses of all tensors that a restart restores."""
        tensors = filter(torch.is_tensor, leaves(self.get_extra_state()))
        return {0, *self.left_out, *map(address, tensors)}

    def numbers(self) -> list[float]:
        """The numbers and scalar tensors among the entries and schedulers."""
        values = leaves(self.get_extra_state()[:-1])
        return [
            float(leaf) for leaf in values if isinstance(leaf, int | float) or _shape(leaf) == ()
        ]

    def has_best(self) -> bool:
        """Whether an entry keeps the best result, by its name or its value."""
        read = self._read(self.entries)
        others = [*leaves(read, without=BEST_NAME)]
        values = (abs(leaf) for leaf in others if isinstance(leaf, float))
        return len(others) < len([*leaves(read)]) or abs(self.lowest_loss) in values

    def best_number(self) -> float | None:
        """The number that is named as the best result, if there is exactly one."""
        named = (value for key, value in self.entries.items() if BEST_NAME.search(str(key)))
        numbers = [value for value in named if isinstance(value, float)]
        return numbers[0] if len(numbers) == 1 else None

    def copies(self) -> dict[str, Pairs]:
        """The entries that are copies of the weights, each paired with the model's tensors.

        Their tensors have the shapes of the model's, in the same order. They are the declared
        averages, or else all but the best weights, which stay as they are.
        """
        names = self.entries if self._declared is None else self._declared
        return {name: pairs for name in names if (pairs := self._pairs(name))}

    def averages(self) -> dict[str, torch.Tensor]:
        """The `copies` and the counters beside them, which all learners agree on at the end."""
        averages = {}
        for name, pairs in self.copies().items():
            counters = (tensor for tensor in self._leaves(name) if _shape(tensor) == ())
            for index, tensor in enumerate([*(own for own, _ in pairs), *counters]):
                averages[f"{AVERAGE_PREFIX}{name}/{index}"] = tensor.detach()
        return {name: tensor for name, tensor in averages.items() if not is_dtensor(tensor)}

    def _pairs(self, name: str) -> Pairs:
        """An entry's tensors, each with the model's that it copies; empty if it is no copy."""
        own = _weights(self._leaves(name))
        # A single tensor may have a parameter's shape by chance, so it takes two if the model has
        # two.
        if len(own) < min(2, len(self._orders[-1])):
            return []
        for order in self._orders:
            shapes = [tensor.shape for tensor in own[: len(order)]]  # a backup may follow
            for first in range(len(order) - len(shapes) + 1):  # it may be of a part of the model
                if [tensor.shape for tensor in order[first : first + len(shapes)]] == shapes:
                    return [*zip(own, order[first:], strict=False)]
        return []

    def _leaves(self, name: str) -> list[Any]:
        """An entry's leaves; without those under "best" names, unless averages are declared."""
        without = BEST_NAME if self._declared is None else None
        return [*leaves(self._read({name: self.entries[name]}), without)]

    def _read(self, value: Any, depth: int = 0) -> Any:
        """The value as lists and dicts of live tensors and numbers, with None for anything else."""
        # An EMA may refer to the model, and a scheduler to its optimizer. Both are restored
        # elsewhere.
        is_joined = value is self._model or (isinstance(value, torch.optim.Optimizer) and depth > 1)
        if depth > DEPTH_MAX or is_joined or isinstance(value, CONSTANTS):
            return None
        if isinstance(value, torch.Tensor):
            return None if address(value) in self.left_out else value
        if isinstance(value, (*SCALARS, np.generic, np.ndarray)):
            return value.tolist() if isinstance(value, np.generic | np.ndarray) else value
        if isinstance(value, Path):  # such as the file of the best model
            return {PATH: str(value)}
        members = value.state_dict() if hasattr(value, "load_state_dict") else value
        read = {key: self._read(member, depth + 1) for key, member in _members(members)}
        if isinstance(members, list | tuple | deque | set):
            return (tuple if isinstance(members, tuple) else list)(read.values())
        if isinstance(value, Mapping):
            return read
        return (read | {KIND: type(value).__name__}) if read else None


def _members(value: Any) -> list[tuple[Any, Any]]:
    """Items or attributes, with keys that can be stored."""
    if isinstance(value, list | tuple | deque | set):
        return [*enumerate(value)]
    items = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
    return [(_stored_key(key, at), member) for at, (key, member) in enumerate(items.items())]


def _stored_key(key: Any, index: int) -> Any:
    """The form in which a dict's key is stored; its position, if it has no other."""
    if isinstance(key, Path):
        return f"{PATH}{key}"
    return key if isinstance(key, SCALARS) else f"{INDEX}{index}"


def leaves(value: Any, without: re.Pattern[str] | None = None) -> Iterator[Any]:
    """The leaves of nested dicts and lists, except below keys that match `without`."""
    if not isinstance(value, Mapping | list | tuple):
        yield value
        return
    for key, member in _members(value):
        if not (without and without.search(str(key))):
            yield from leaves(member, without)


def largest(pairs: Pairs) -> tuple[torch.Tensor, torch.Tensor]:
    """The pair that stands for all: that of the largest trained tensor."""
    return max(pairs, key=lambda pair: (pair[1].requires_grad, pair[1].numel()))


def address(tensor: torch.Tensor) -> int:
    """The address of a tensor's memory, which a detached tensor shares; 0 if it has none."""
    is_plain = tensor.layout is torch.strided and not tensor.is_nested
    return local_tensor(tensor).data_ptr() if is_plain else 0


def _weights(value: Any) -> list[torch.Tensor]:
    """The floating-point tensors, other than scalars, in nested dicts and lists."""
    return [leaf for leaf in leaves(value) if _shape(leaf) and leaf.is_floating_point()]


def _shape(value: Any) -> torch.Size | None:
    return value.shape if isinstance(value, torch.Tensor) else None


def _is_object(stored: Any) -> bool:
    """Whether this stored value was an object, rather than a plain dict."""
    return isinstance(stored, dict) and KIND in stored


def _write(live: Any, stored: Any) -> Any:
    """Restores `live`, in place where possible, and returns the value that takes its place."""
    if stored is None:
        return live
    if isinstance(stored, dict) and PATH in stored:
        return Path(stored[PATH])
    if live is None and isinstance(stored, list | tuple | dict) and not _is_object(stored):
        live = type(stored)()  # it was created after the join, and may hold paths or objects
    if isinstance(live, torch.Tensor) and live.shape == _shape(stored):
        local_tensor(live).copy_(stored[part_of(live).slices])
    elif hasattr(live, "load_state_dict"):
        live.load_state_dict(_write(live.state_dict(), stored))
    elif isinstance(live, np.ndarray):
        return np.array(stored, live.dtype)
    elif isinstance(live, list | tuple | deque | set) and isinstance(stored, list | tuple):
        items = [
            *map(_write, live, stored, strict=False),
            *(_write(None, item) for item in stored[len(live) :]),
        ]
        if isinstance(live, tuple):
            return type(live)(*items) if hasattr(live, "_fields") else tuple(items)
        live.clear()
        (live.update if isinstance(live, set) else live.extend)(items)
    elif not isinstance(stored, dict) or (isinstance(live, SCALARS) and not _is_object(stored)):
        return stored
    elif isinstance(live, SCALARS):
        _warn_of_loss(stored[KIND])
    else:
        _write_members(live if isinstance(live, MutableMapping) else vars(live), stored)
    return live


def _write_members(members: MutableMapping[Any, Any], stored: dict[Any, Any]) -> None:
    """Restores the items of a dict, or the attributes of an object, from their stored form."""
    keys = {_stored_key(key, at): key for at, key in enumerate(members)}
    for stored_key in (name for name in stored if name != KIND):
        if stored_key not in keys and str(stored_key).startswith(INDEX):
            _warn_of_loss("key of a dict")
            continue
        is_path = str(stored_key).startswith(PATH)
        key = Path(stored_key.removeprefix(PATH)) if is_path else keys.get(stored_key, stored_key)
        members[key] = _write(members.get(key), stored[stored_key])


def _warn_of_loss(kind: str) -> None:
    advice = "create it before the join, or use plain numbers, text, lists and dicts"
    warn(f"a {kind} in `state` cannot be rebuilt; {advice}")
