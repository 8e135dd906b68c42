"""Keeps a call of a user's module, and repeats it without leaving a trace in the model."""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from numbers import Number
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_flatten, tree_unflatten

from decodiloco.fragments.trained_tensors import unwrapped_modules
from decodiloco.learner.device_link import is_gpu

_TABLES = list, dict, OrderedDict, defaultdict
_IMMUTABLE = Number, str, bytes, type(None), torch.dtype, torch.device


class Unrepeatable(Exception):
    """A call that cannot be kept. The text says why."""


class Call(NamedTuple):
    """A call of a module, with copies of its tensors in host memory."""

    module: nn.Module
    leaves: list[Any]  # of its arguments
    devices: list[torch.device | None]  # where each leaf was, if it is a tensor
    structure: Any
    nbytes: int
    autocast: torch.dtype | None
    in_training: frozenset[nn.Module]  # the modules that were in training mode


def can_keep(arguments: object) -> bool:
    """Whether `keep_call` takes these arguments."""
    return not any(map(_obstacle_in, tree_flatten(arguments)[0]))


def keep_call(module: nn.Module, arguments: object, device: torch.device) -> Call:
    """Copies a call's `(args, kwargs)` without waiting for the device. Raises Unrepeatable."""
    leaves, structure = tree_flatten(arguments)
    copies = [*map(_copy_of, leaves)]
    is_autocast = torch.is_autocast_enabled(device.type)
    return Call(
        module=module,
        leaves=copies,
        devices=[leaf.device if isinstance(leaf, Tensor) else None for leaf in leaves],
        structure=structure,
        nbytes=sum(x.nbytes for x in copies if isinstance(x, Tensor) and x.layout is torch.strided),
        autocast=torch.get_autocast_dtype(device.type) if is_autocast else None,
        in_training=frozenset(inner for inner in module.modules() if inner.training),
    )


def repeat_call(call: Call, device: torch.device) -> None:
    """Calls the module again, without its wrappers: DDP would wait for its group."""
    leaves = [
        leaf if place is None else leaf.to(place, copy=True)
        for leaf, place in zip(call.leaves, call.devices, strict=True)
    ]
    args, kwargs = tree_unflatten(leaves, call.structure)
    *_, module = (inner for prefix, inner in unwrapped_modules(call.module) if not prefix)
    with torch.autocast(device.type, call.autocast, enabled=call.autocast is not None):
        module(*args, **kwargs)


@contextmanager
def leaving_no_trace(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Eager and without gradients. Afterwards torch's generators and all modules are as before.

    That covers a module's attributes, and what its lists and dicts hold, such as its buffers, the
    sums of a metric, or parameters that are a moving average. It does not cover other objects.
    """
    attributes = [vars(module) for module in model.modules()]
    inner = [value for table in attributes for value in table.values()]
    tables = [*attributes, *(value for value in inner if type(value) in _TABLES)]
    contents = [(table, table.copy()) for table in tables]
    items = (item for x in tables for item in (x.values() if isinstance(x, dict) else x))
    tensors = [(item, item.detach().to("cpu", copy=True)) for item in items if _is_plain(item)]
    modes = {module: module.training for module in model.modules()}  # TorchScript's are not in vars
    forked = torch.random.fork_rng([device] if is_gpu(device) else [], device_type=device.type)
    try:
        with forked, torch.no_grad(), torch.compiler.set_stance("force_eager"):
            yield
    finally:
        for table, old in contents:
            _refill(table, old)
        for module, is_training in modes.items():
            module.training = is_training
        for live, values in tensors:
            if not live.cpu().equal(values):  # some are read-only views
                live.data.copy_(values)


def _is_plain(item: Any) -> bool:
    """Whether it is an ordinary dense tensor that has values."""
    is_tensor = type(item) in (Tensor, nn.Parameter)
    return is_tensor and item.layout is torch.strided and not item.is_meta


def _refill(table: Any, old: Any) -> None:
    """Never empties it, since another thread may be reading the module."""
    if isinstance(table, list):
        table[:] = old
        return
    table.update(old)
    for key in table.keys() - old.keys():
        del table[key]


def _copy_of(leaf: object) -> object:
    """The script may write to its arguments, in the call or after it."""
    if obstacle := _obstacle_in(leaf):
        raise Unrepeatable(obstacle)
    if not isinstance(leaf, Tensor):
        return leaf
    return leaf.detach().to("cpu", copy=True, non_blocking=leaf.is_cuda)


def _obstacle_in(leaf: object) -> str:
    """Why a call with this argument cannot be repeated; empty if it can."""
    if isinstance(leaf, _IMMUTABLE):
        return ""
    if not isinstance(leaf, Tensor):
        return f"it is called with a {type(leaf).__name__}, which cannot be kept"
    if leaf.grad_fn is not None:  # the merged weights would give other values
        return "one of its arguments has a gradient history, as another part's output has"
    return ""
