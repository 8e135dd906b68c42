"""Describes optimizer and model state as a checkpoint's notes, and collects one rank's tensors.

`format` defines the notes, and `reader` is the inverse. A `path` says where a value lies in the
state, and names its array.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from decodiloco.errors import ModelUnfit
from decodiloco.fragments.part import is_dtensor, is_first_replica, local_tensor, part_of
from decodiloco.learner.checkpoint.format import (
    DTYPES,
    MODEL_PREFIX,
    MOMENT_PREFIX,
    NESTING_MAX,
    SCALARS,
    Notes,
    part_name,
)
from decodiloco.learner.checkpoint.optimizers import InnerOptimizer, is_paged

# Model state up to this size is cloned on its device, which does not synchronize. Larger tensors go
# to the host, to spare device memory.
CLONED_BYTES_MAX = 2**20


class StateWriter:
    """Describes state as notes, and collects the tensors that this rank has to store.

    `tensors` are views of the live state, by array name. `omitted` says what was left out.
    """

    def __init__(self, rank: int) -> None:
        self.tensors: dict[str, torch.Tensor] = {}
        self.omitted: list[str] = []
        self.has_parts = False  # some state is sharded
        self.has_paged = False  # see `is_paged`
        self._rank = rank
        self._names: set[str] = set()  # of the arrays so far, on any rank
        self._kind = ""  # the class name of the optimizer being described, for errors
        self._is_sharded = False  # the parameter whose state is being described

    def describe(self, optimizer: InnerOptimizer) -> Notes:
        """The notes of one optimizer."""
        self._kind = optimizer.kind
        state = {}
        for name, parameter in sorted(optimizer.parameters.items()):
            if fields := optimizer.state.get(parameter):
                self._is_sharded = is_dtensor(parameter) and parameter.device_mesh.size() > 1
                state[name] = self._fields(fields, name)
        self._is_sharded = False
        return {
            "kind": optimizer.kind,
            "state": state,
            "shapes": {name: tuple(optimizer.parameters[name].shape) for name in state},
            "shared": self._fields(optimizer.shared_state(), "state"),
            "counters": [
                self._fields(counters, f"param_groups/{index}")
                for index, counters in enumerate(optimizer.counters())
            ],
        }

    def copy_of(self, value: Any, name: str) -> Any:
        """Describes a value of the model's state, and copies its tensors. Raises ModelUnfit.

        Large tensors go to the host.
        """
        count = len(self.tensors)
        described = self._value(value, MODEL_PREFIX.removeprefix(MOMENT_PREFIX) + name, 0)
        for key, live in list(self.tensors.items())[count:]:
            device = "cpu" if live.nbytes > CLONED_BYTES_MAX else live.device
            self.tensors[key] = live.to(device, copy=True)
        return described

    def _fields(self, fields: Mapping[str, Any], path: str) -> Notes:
        """The notes of a dict of state; empty, and noted in `omitted`, if a field cannot be stored.

        It is all or none because optimizers initialize empty state, but fail on incomplete state.
        """
        count = len(self.tensors)
        try:
            if not isinstance(fields, dict) or not all(isinstance(key, str) for key in fields):
                raise self._unfit(path, "is not a dict with string keys")
            return {key: self._value(fields[key], f"{path}/{key}", 0) for key in sorted(fields)}
        except ModelUnfit as error:
            self.omitted.append(str(error))
            while len(self.tensors) > count:
                self.tensors.popitem()
            return {}

    def _value(self, value: Any, path: str, depth: int) -> Any:
        """The notes of one value; `path` names it in arrays and errors. Raises ModelUnfit."""
        if isinstance(value, np.generic):
            value = value.item()
        if isinstance(value, SCALARS):
            return value
        if isinstance(value, torch.Tensor):
            return self._tensor(value, path)
        if depth == NESTING_MAX:
            raise self._unfit(path, f"is nested more than {NESTING_MAX} deep")
        if type(value) in (list, tuple, torch.Size):
            items = [self._value(item, f"{path}/{at}", depth + 1) for at, item in enumerate(value)]
            return ["list" if isinstance(value, list) else "tuple", items]
        if type(value) is dict and all(isinstance(key, SCALARS) for key in value):
            pairs = [[key, self._value(value[key], f"{path}/{key}", depth + 1)] for key in value]
            return ["dict", pairs]
        raise self._unfit(path, f"is a {type(value).__name__}")

    def _tensor(self, tensor: torch.Tensor, path: str) -> list[Any]:
        """The notes of a tensor. Collects its values if this rank is the one to store them."""
        if tensor.is_sparse:  # coalescing would change the order of later additions
            indices = self._tensor(tensor._indices(), f"{path}/indices")
            values = self._tensor(tensor._values(), f"{path}/values")
            return ["sparse", tuple(tensor.shape), tensor.is_coalesced(), indices, values]
        local = local_tensor(tensor)
        dtype = str(tensor.dtype).removeprefix("torch.")
        is_plain = type(local) is torch.Tensor or type(local) is _plain_type(local.device)
        is_storable = is_plain and local.layout == torch.strided and dtype in DTYPES
        if not is_storable:
            raise self._unfit(path, f"is a {type(local).__name__} of {dtype}, {local.layout}")
        self.has_paged |= is_paged(tensor)
        name = MOMENT_PREFIX + path
        while name in self._names:  # two optimizers may have state at the same path
            name += "'"
        self._names.add(name)
        if is_dtensor(tensor):
            if any(placement.is_partial() for placement in tensor.placements):
                raise self._unfit(path, "is a DTensor with a pending reduction")
            self.has_parts = True
            if local.numel() and is_first_replica(tensor, self._rank):
                self.tensors[part_name(name, part_of(tensor))] = local
        elif self._is_sharded and tensor.ndim:
            raise self._unfit(path, "is a plain tensor for a sharded parameter, not a DTensor")
        elif self._rank == 0:  # a plain tensor is the same on all ranks
            self.tensors[name] = local
        return ["tensor", name, dtype, tuple(tensor.shape)]

    def _unfit(self, path: str, problem: str) -> ModelUnfit:
        """The error for state at `path` that a checkpoint cannot hold."""
        return ModelUnfit(f"optimizer {self._kind} cannot be checkpointed: its {path} {problem}")


def _plain_type(device: torch.device) -> type:
    """The class of an ordinary tensor on this device.

    A backend that is written in Python has a subclass for all its tensors.
    """
    return type(torch.empty(0, device=device))
