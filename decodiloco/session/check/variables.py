"""Follows the variables that a script has when its loop begins, by a summary of each."""

from __future__ import annotations

import random
import re
import zlib
from argparse import Namespace
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from decodiloco.fragments.part import local_tensor
from decodiloco.learner.checkpoint.registered import address, leaves
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.session.check.outside import KEPT
from decodiloco.session.check.script_code import is_own, own_files, own_frames
from decodiloco.session.check.trace import Kind, Summary, Use, Variable
from decodiloco.session.check.uses import Uses

DEPTH_MAX = 3  # levels of containers and attributes below a variable
MEMBERS_MAX = 64  # of a container that is looked into
VALUES_MAX = 20_000  # in one call of `record_values`
SAMPLED_ELEMENTS = 256  # of a tensor, for its checksum
GLOBAL_GENERATOR = "torch's global generator"
SCHEDULERS = LRScheduler, ReduceLROnPlateau  # the learning rates show what they do
PLAIN_HOLDERS = Namespace, SimpleNamespace
MODULE_ATTRIBUTES = {*vars(nn.Module())}


class Found(NamedTuple):
    """A variable or a member of one, with the expression that names it."""

    name: str
    value: Any
    depth: int = 0
    is_declared: bool = False


class VariableWatch:
    """`roots` are further objects of the script, such as a trainer's callbacks."""

    def __init__(self, trained: UserModel, roots: Mapping[str, Any]) -> None:
        self.variables: dict[str, Variable] = {}
        self._trained = trained
        self._roots = roots
        self._shapes = {each.shape for each in trained.module.parameters()}
        self._restored: set[int] = set()  # addresses of the tensors of joined models
        self._first_tensors: dict[str, Any] = {}  # to tell a change in place from a replacement
        self._uses = Uses(own_files(), {frame.f_code.co_name for frame in own_frames()})
        for found, (kind, summary) in self._summaries():
            self.variables[found.name] = Variable(summary, kind, found.is_declared)
            if kind == "tensor":
                self._first_tensors[found.name] = found.value

    def record_values(self) -> None:
        """Adds a value to each variable."""
        for found, (kind, summary) in self._summaries():
            variable = self.variables.get(found.name)
            if variable is None:
                continue
            variable.values.append(summary)
            variable.is_declared |= found.is_declared
            if summary is not None:
                variable.kind = "trained" if variable.kind == "trained" else kind
                variable.use = self._use_of(found, variable.kind)

    def numbers(self) -> dict[str, float]:
        """All that the script has now, also those that its loop has made."""
        summaries = self._summaries()
        return {x.name: value for x, (kind, value) in summaries if kind == "number" and value}

    def _use_of(self, found: Found, kind: Kind) -> Use:
        name = re.findall(r"\w+", found.name)[-1]
        matters = self._uses.matters(name)
        if kind == "list":
            return "decides" if matters and self._uses.is_compared(name) else "reported"
        if kind not in ("count", "number", "tensor"):
            return "decides"
        is_changed_in_place = self._first_tensors.get(found.name) is found.value
        if not (is_changed_in_place or self._uses.is_carried(name)):
            return "replaced"
        return "decides" if matters else "reported"

    def _summaries(self) -> Iterator[tuple[Found, tuple[Kind, Summary]]]:
        """Goes through the script's variables and their members, nearest first."""
        kept = (model.state_dict(keep_vars=True) for model in (self._trained.module, *KEPT))
        tensors = [*_tensors([*kept]), *self._trained.masters.values()]
        self._restored = {0, *map(address, tensors)}
        entries = self._trained.state.entries
        declared = {id(entries), *(id(x) for x in entries.values() if not _is_number(x))}
        queue = deque(Found(*each) for each in self._outermost().items())
        seen = {*map(id, self._trained.optimizers)}
        for _ in range(VALUES_MAX):
            if not queue:
                return
            found = queue.popleft()
            if not _is_number(found.value):
                if id(found.value) in seen:
                    continue
                seen.add(id(found.value))
                is_declared = found.is_declared or id(found.value) in declared
                found = found._replace(is_declared=is_declared)
            # The objects of a script may be anything, and another thread may change them.
            with suppress(Exception):
                if summary := self._summary(found.value):
                    yield found, summary
                if found.depth < DEPTH_MAX and (not summary or _is_own_module(found.value)):
                    # A `state_dict` may leave some members out.
                    is_declared = found.is_declared and not hasattr(found.value, "state_dict")
                    members = _members(found.name, found.value)
                    inner = (Found(*each, found.depth + 1, is_declared) for each in members)
                    queue += (each for each in inner if not summary or _is_number(each.value))

    def _outermost(self) -> dict[str, Any]:
        """Inner functions come and go, so a name means what it does in the outermost one."""
        variables: dict[str, Any] = {}
        frames = [*own_frames()]
        for frame in frames:
            variables |= frame.f_globals
        for frame in frames:
            variables |= dict(frame.f_locals.items())
        variables |= {**self._roots, GLOBAL_GENERATOR: torch.default_generator}
        return {name: value for name, value in variables.items() if not name.startswith("__")}

    def _summary(self, value: Any) -> tuple[Kind, Summary] | None:
        """None for what is only a holder of other values, or nothing of interest."""
        if _is_number(value):
            number = value.item() if hasattr(value, "item") else value
            return ("count", int(number)) if isinstance(number, int) else ("number", number)
        if (state := _generator_state(value)) is not None:
            return "generator", zlib.crc32(state)
        if isinstance(value, np.ndarray):
            return "tensor", zlib.crc32(value.flat[:: value.size // SAMPLED_ELEMENTS + 1].tobytes())
        if isinstance(value, torch.optim.Optimizer):
            wrapped = [getattr(each, "optimizer", each) for each in self._trained.optimizers]
            is_joined = any(getattr(value, "optimizer", value) is each for each in wrapped)
            return None if is_joined else ("object", _checksum(_tensors([*value.state.values()])))
        if isinstance(getattr(value, "scheduler", value), SCHEDULERS):
            return None
        return self._tensors_summary(value) or _plain_summary(value)

    def _tensors_summary(self, value: Any) -> tuple[Kind, Summary] | None:
        tensors: list[torch.Tensor]
        if isinstance(value, nn.Module):
            tensors = [*value.parameters()]
        elif _has_library_state(value):
            tensors = [*_tensors(value.state_dict())]
        elif isinstance(value, Mapping | list | tuple):
            members = [*islice(value.values() if isinstance(value, Mapping) else value, 4096)]
            tensors = members if all(map(torch.is_tensor, members)) else []
        else:
            tensors = [value] if torch.is_tensor(value) else []
        others = [each for each in tensors if address(each) not in self._restored]
        if not others or (len(others) < len(tensors) and is_own(type(value).__module__)):
            return None
        parameters = [each for each in others if isinstance(each, nn.Parameter)]
        if any(each.grad is not None for each in parameters):
            return "trained", _checksum(others)
        is_like_model = all(each.shape in self._shapes for each in _largest(others))
        if parameters or (is_like_model and not torch.is_tensor(value)):
            return "weights", _checksum(others)
        return ("tensor", _checksum(others)) if torch.is_tensor(value) else None


def weights_checksum(model: nn.Module) -> int:
    return _checksum(each for each in model.parameters() if each.requires_grad)


def _plain_summary(value: Any) -> tuple[Kind, Summary] | None:
    if _has_library_state(value) and not isinstance(value, nn.Module):
        numbers = [each for each in leaves(value.state_dict()) if _is_number(each)]
        return "object", zlib.crc32(repr(numbers).encode())
    if isinstance(value, list | deque) and all(map(_is_data, islice(value, MEMBERS_MAX))):
        return "list", len(value)
    return ("list", 0) if isinstance(value, dict) and not value else None


def _members(name: str, value: Any) -> list[tuple[str, Any]]:
    """Of a container or an object of the script. A library's object only leads to such objects."""
    if isinstance(value, dict | list | tuple):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        named = ((key, member) for key, member in items if isinstance(key, str | int))
        members = [(f"{name}[{key!r}]", member) for key, member in islice(named, MEMBERS_MAX + 1)]
        return members if len(members) <= MEMBERS_MAX else []
    if isinstance(value, ModuleType | FunctionType | type):
        return []
    attributes = {k: v for k, v in vars(value).items() if k not in MODULE_ATTRIBUTES}
    if isinstance(value, nn.Module):
        attributes |= dict(value.named_children()) | dict(value.named_buffers(recurse=False))
    if not (is_own(type(value).__module__) or isinstance(value, PLAIN_HOLDERS)):
        attributes = {k: v for k, v in attributes.items() if is_own(type(v).__module__)}
    return [(f"{name}.{key}", member) for key, member in attributes.items()]


def _is_own_module(value: Any) -> bool:
    return isinstance(value, nn.Module) and is_own(type(value).__module__)


def _has_library_state(value: Any) -> bool:
    """A loader has one too, but the session resumes the data."""
    kind = type(value)
    is_loader = hasattr(kind, "__iter__") and not isinstance(value, nn.Module)
    is_stateful = hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict")
    return is_stateful and not (is_own(kind.__module__) or is_loader)


def _is_number(value: Any) -> bool:
    if isinstance(value, torch.Tensor):
        return not (value.ndim or value.requires_grad or value.is_meta)
    return value is None or isinstance(value, int | float | np.integer | np.floating)


def _is_data(value: Any) -> bool:
    return _is_number(value) or isinstance(value, str | tuple | dict | torch.Tensor | np.ndarray)


def _generator_state(value: Any) -> bytes | None:
    match value:
        case torch.Generator():
            return bytes(value.get_state().numpy())
        case np.random.Generator():
            return repr(value.bit_generator.state).encode()
        case np.random.RandomState():
            return repr([np.asarray(part).tolist() for part in value.get_state()]).encode()
        case random.Random():
            return repr(value.getstate()).encode()
    return None


def _tensors(value: Any) -> Iterator[torch.Tensor]:
    return (leaf for leaf in leaves(value) if isinstance(leaf, torch.Tensor))


def _largest(tensors: Any) -> list[torch.Tensor]:
    return sorted(tensors, key=torch.numel)[-4:]


def _checksum(tensors: Any) -> int:
    """Of a sample of the largest ones, and of the last one, which is trained if any is."""
    tensors = [each for each in tensors if address(each) and each.untyped_storage().nbytes()]
    checksum = 0
    for tensor in (*_largest(tensors), *tensors[-1:]):
        values = local_tensor(tensor.detach()).flatten()
        sample = values[:: len(values) // SAMPLED_ELEMENTS + 1]
        checksum = zlib.crc32(repr(sample.tolist()).encode(), checksum)
    return checksum
