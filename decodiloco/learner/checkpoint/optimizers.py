"""What a learner knows about torch optimizers: where their state is, and how to set or reset it.

State is in `optimizer.state`, by parameter or shared by all, and in the entries of `param_groups`
that a step changes (`GroupCounters`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary, WeakMethod

import torch
from torch.optim import LBFGS, Adagrad, Adam, AdamW, Optimizer, RMSprop

from decodiloco.errors import ModelUnfit
from decodiloco.fragments.part import is_dtensor, local_tensor
from decodiloco.learner.checkpoint.format import SCALARS
from decodiloco.learner.device_link import is_gpu, synchronize

Group = dict[str, Any]

_ABSENT = object()
_NOT_STATE = ("params", "param_names", "capturable")  # torch.compile sets the last during a step

FreshState = dict[Any, dict[str, Callable[[], Any]]]
"""For each parameter, functions that make the state which the optimizer's constructor gave it."""

_HOST_SCALARS = ("step", "mu_product")  # on the CPU, unless the optimizer is fused or capturable
_SCALARS = (*_HOST_SCALARS, "eta", "mu")  # independent of their parameter's dtype and sharding
_PAGED_STATE = ("state1", "state2")  # the moments of bitsandbytes
# State that exists only with an option. A checkpoint written without it would fail in the next
# step.
_OPTIONAL_STATE = (
    ((Adam, AdamW), "amsgrad", "max_exp_avg_sq"),
    (RMSprop, "centered", "grad_avg"),
    (RMSprop, "momentum", "momentum_buffer"),
)


class GroupCounters:
    """Finds the entries of `param_groups` that are state, by watching what `step` changes.

    Prodigy, D-Adaptation, schedule-free and apex optimizers count there, next to hyperparameters.
    What the user or a scheduler sets between two steps is a hyperparameter, and is never stored.
    Holds no reference to its optimizer.
    """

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
        """Remembers each group's entries, to compare them after the step."""
        entries = map(_entries, optimizer.param_groups)
        self._before.append([(_copied(group), _stamp(group)) for group in entries])

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Takes each entry that the step has changed for a counter, and keeps its earlier value."""
        for index, (values, stamps) in enumerate(self._before.pop()):
            for key, stamp in _stamp(_entries(optimizer.param_groups[index])).items():
                if stamp != stamps.get(key, _ABSENT):
                    self._initial.setdefault((index, key), values.get(key, _ABSENT))


def _entries(group: Group) -> Group:
    """The entries of a parameter group that may be counters."""
    return {key: value for key, value in group.items() if key not in _NOT_STATE}


def _copied(value: Any) -> Any:
    """Copies what a step may count in place. Larger tensors are too costly to copy each step."""
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        return value.detach().clone()
    if isinstance(value, dict):
        return {key: _copied(item) for key, item in value.items()}
    return [_copied(item) for item in value] if isinstance(value, list) else value


def _stamp(value: Any) -> Any:
    """A stand-in for a value that differs once the value is changed.

    It reads no tensor, which would wait for its device.
    """
    if isinstance(value, torch.Tensor):
        return id(value), value._version
    if isinstance(value, dict):
        return {key: _stamp(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_stamp(item) for item in value]
    return value if isinstance(value, (int, float, str)) else id(value)


class StepGate:
    """Holds an optimizer's next step until checkpoints have its state. Holds no reference to it."""

    def __init__(self) -> None:
        self.is_bypassed = False  # the last step called no hook, as in the replay of a CUDA graph
        self._has_stepped = False  # `before_step` was called since `end_step`
        self._releases: list[WeakMethod[Callable[[], None]]] = []  # to call before the next step

    def hold(self, release: Callable[[], None]) -> None:
        """Calls this method before the next step, unless its object is gone."""
        self._releases = [
            *(earlier for earlier in self._releases if earlier()),
            WeakMethod(release),
        ]

    def open(self) -> None:
        """Calls the methods that were passed to `hold`."""
        while self._releases:
            release = self._releases.pop()()  # None if its object is gone
            if release:
                release()

    def before_step(self, *_: Any) -> None:
        """The optimizer's pre hook: opens the gate."""
        self._has_stepped = True
        self.open()

    def end_step(self) -> None:
        """Notes whether the step that has just ended called `before_step`."""
        self.is_bypassed = not self._has_stepped
        self._has_stepped = False


# An optimizer can join again, and is then no longer as its constructor left it.
_first_seen: WeakKeyDictionary[Optimizer, tuple[GroupCounters, StepGate, FreshState, Group]] = (
    WeakKeyDictionary()
)


@dataclass(frozen=True, slots=True)
class OptimizerState:
    """Entries of `optimizer.state`, and the counters of each parameter group."""

    state: dict[Any, Any]
    counters: list[Group]


class InnerOptimizer:
    """One optimizer and, by their names in the layout, the parameters that it holds."""

    def __init__(self, optimizer: Optimizer, parameters: Mapping[str, torch.Tensor]) -> None:
        self.kind = type(optimizer).__name__
        optimizer = _unwrapped(optimizer)
        self._optimizer = optimizer
        self._layout = parameters  # of all optimizers, by name
        self._is_builtin = type(optimizer).__module__.startswith("torch.optim.")
        # Also Adafactor and Muon, which name the package as their module.
        self._is_of_torch = type(optimizer).__module__.startswith("torch.optim")
        if isinstance(optimizer, LBFGS):
            first = optimizer.param_groups[0]["params"][0]
            if not any(first is parameter for parameter in parameters.values()):
                raise ModelUnfit(
                    "optimizer LBFGS keeps its state with its first parameter, which the run does "
                    "not train; give it only parameters that require gradients"
                )
        if optimizer not in _first_seen:
            counters = GroupCounters()
            gate = StepGate()
            if hasattr(optimizer, "_optimizer_step_pre_hooks"):
                untraced: Any = torch.compiler.disable
                optimizer.register_step_pre_hook(untraced(gate.before_step))
                if not self._is_builtin:
                    counters.watch(optimizer)
            fresh = {} if self._is_builtin else _fresh_state(optimizer)
            _first_seen[optimizer] = counters, gate, fresh, deepcopy(self.shared_state())
        self._counters, self.gate, self._fresh, self._fresh_shared = _first_seen[optimizer]
        self.find_parameters()

    def find_parameters(self) -> None:
        """Updates `parameters`, which `add_param_group` extends."""
        groups = self._optimizer.param_groups
        self._groups = {id(held): group for group in groups for held in group["params"]}
        self.parameters = {
            name: tensor for name, tensor in self._layout.items() if id(tensor) in self._groups
        }

    @property
    def state(self) -> dict[Any, Any]:
        """The live `optimizer.state`."""
        return self._optimizer.state

    def shared_state(self) -> dict[str, Any]:
        """The entries of `optimizer.state` that belong to no parameter."""
        return {key: item for key, item in self.state.items() if not isinstance(key, torch.Tensor)}

    def counters(self) -> list[Group]:
        """For each parameter group, the entries that are state."""
        return self._counters.get(self._optimizer.param_groups)

    def allocate(
        self, name: str | None, key: str, dtype: torch.dtype, shape: tuple[int, ...]
    ) -> torch.Tensor:
        """An empty tensor for a parameter's state, or for other state if `name` is None.

        `load_state_dict` would cast all state to the parameter's dtype, and so round NAdam's and
        ASGD's scalars and the float32 moments that other optimizers keep for 16-bit parameters.
        State that the GPU has already, or that is paged, waits on the host for `place`.
        """
        if name is None:
            like = self.state.get(key, self._optimizer.param_groups[0].get(key))
            if not isinstance(like, torch.Tensor):
                like = next(iter(self._layout.values()))
            return torch.empty(shape, dtype=dtype, device=like.device)
        parameter = self.parameters[name]
        if not shape and key in _SCALARS:
            group = self._groups[id(parameter)]
            on_host = key in _HOST_SCALARS and not (group.get("fused") or group.get("capturable"))
            return torch.empty((), dtype=dtype, device="cpu" if on_host else parameter.device)
        if self._is_builtin and dtype.is_floating_point and not isinstance(self._optimizer, LBFGS):
            dtype = parameter.dtype  # only one of writer and reader may have float32 masters
        live = self.state.get(parameter, {}).get(key)
        is_staged = self._is_staged(parameter, key, live)
        return empty_for(parameter, dtype, shape, "cpu" if is_staged else None)

    def _is_staged(self, parameter: torch.Tensor, key: str, live: Any) -> bool:
        """Whether restored state of this key first goes to the host, for `place` to move."""
        is_dense = isinstance(live, torch.Tensor) and live.ndim > 0 and not live.is_sparse
        return is_gpu(parameter.device) and (is_dense or self._may_page(key))

    def _may_page(self, key: str) -> bool:
        """Whether this optimizer may keep the state of this key in managed memory."""
        return is_paged(self._optimizer) and key in _PAGED_STATE

    def check(self, loaded: OptimizerState) -> None:
        """Raises ValueError if this optimizer's next step would fail on that state."""
        if any(loaded.counters):
            if len(loaded.counters) != len(self._optimizer.param_groups):
                raise ValueError(f"counters of {len(loaded.counters)} parameter groups")
            if self._is_builtin or any("params" in counters for counters in loaded.counters):
                raise ValueError(f"counters that {self.kind} does not have")
        for name, parameter in self.parameters.items():
            fields = loaded.state.get(parameter)
            group = self._groups[id(parameter)]
            for kind, option, key in _OPTIONAL_STATE:
                is_needed = isinstance(self._optimizer, kind) and group.get(option)
                is_missing = fields and key not in fields
                if is_needed and is_missing:
                    raise ValueError(f"{name}: no {key}, which {option} needs")

    def get(self) -> OptimizerState:
        """The current state, without copying its tensors."""
        return OptimizerState(dict(self.state), self.counters())

    def set(self, loaded: OptimizerState) -> None:
        """Replaces the state, except that of parameters which the run does not train."""
        for key in (*self.parameters.values(), *self.shared_state()):
            self.state.pop(key, None)
        self.state.update(loaded.state)
        self._add_fresh_state()
        self._counters.set(self._optimizer.param_groups, loaded.counters)

    def place(self, before: OptimizerState) -> None:
        """Moves restored state to its device, and frees `before`, one tensor at a time.

        Torch's optimizers keep their tensors, which a CUDA graph may have captured, and paged ones
        are kept because nothing frees them. The tensors of other optimizers may be master weights.
        """
        for parameter in self.parameters.values():
            fields = self.state.get(parameter, {})
            replaced = before.state.pop(parameter, {})
            for key, new in fields.items():
                into = replaced.get(key)
                is_staged = self._is_staged(parameter, key, into) and torch.is_tensor(new)
                keeps_tensor = _is_like(into, new) and (self._is_of_torch or is_paged(into))
                if not keeps_tensor:
                    if not (is_staged and new.shape == parameter.shape):
                        continue
                    optimizer: Any = self._optimizer
                    make = optimizer.get_state_buffer if self._may_page(key) else torch.empty_like
                    into = make(parameter, dtype=new.dtype)
                if is_paged(into):
                    synchronize(parameter.device)
                local_tensor(into).copy_(local_tensor(new))
                fields[key] = into

    def validate(self) -> None:
        """Runs the optimizer's own checks and upgrades, as `load_state_dict` does."""
        groups = self._optimizer.param_groups
        self._optimizer.__setstate__({"state": self.state, "param_groups": groups})

    def _may_be_graphed(self) -> bool:
        """Whether a CUDA graph may be replaying the step, so that the state must stay in place.

        A replay calls no hook, and advances nothing but dense tensors.
        """
        if not (self.gate.is_bypassed and self._is_of_torch):
            return False
        values = (value for fields in self.state.values() for value in fields.values())
        return all(isinstance(value, torch.Tensor) and not value.is_sparse for value in values)

    def reset(self) -> None:
        """Makes the next step that of a new optimizer with the same hyperparameters."""
        self._counters.set(self._optimizer.param_groups, ())
        kind = type(self._optimizer)
        defaults = self._optimizer.defaults
        if kind in (Adam, AdamW, Adagrad) or self._may_be_graphed():
            # In place: `replay retrain` compares checkpoints that hold Adam's zeros.
            initial = {"sum": defaults.get("initial_accumulator_value", 0)}
            initial |= dict.fromkeys(("mu_product", "mu"), 1)
            for group in self._optimizer.param_groups:
                initial |= dict.fromkeys(("eta", "step_size"), group.get("lr", 0.0))
                for held in group["params"]:
                    for key, value in self.state.get(held, {}).items():
                        if isinstance(value, torch.Tensor):
                            local_tensor(value).fill_(initial.get(key, 0))
            return
        self.state.clear()
        self._add_fresh_state()

    def _add_fresh_state(self) -> None:
        """Fills in missing entries that only the optimizer's constructor would create."""
        for key, value in self._fresh_shared.items():
            self.state.setdefault(key, deepcopy(value))
        for parameter, makers in self._fresh.items():
            if parameter not in self.state:
                self.state[parameter] = {key: make() for key, make in makers.items()}


def inner_optimizers(
    given: Sequence[Optimizer], parameters: Mapping[str, torch.Tensor]
) -> list[InnerOptimizer]:
    """The given optimizers and those inside them, each once. Raises ModelUnfit."""
    wrapped: list[InnerOptimizer] = []
    pending = list(given)
    seen = set()
    for optimizer in pending:
        if id(optimizer) in seen:
            continue
        seen.add(id(optimizer))
        _check_kind(optimizer)
        pending += _nested(optimizer)
        # A proxy has the same `state` as the optimizer behind it, which must be stored only once.
        if not any(optimizer.state is other.state for other in wrapped):
            wrapped.append(InnerOptimizer(optimizer, parameters))
    if not any(optimizer.parameters for optimizer in wrapped):
        kinds = " or ".join(optimizer.kind for optimizer in wrapped) or "any optimizer"
        raise ModelUnfit(
            f"none of the model's parameters is held by {kinds}; build the optimizer after "
            "wrapping or sharding the model, and pass float32 copies that it trains as masters="
        )
    return wrapped


def _check_kind(optimizer: Optimizer) -> None:
    """Raises ModelUnfit unless this is an optimizer whose state a checkpoint can hold."""
    kind = type(optimizer).__name__
    if not (hasattr(optimizer, "param_groups") and hasattr(optimizer, "state")):
        raise ModelUnfit(f"{kind} is not an optimizer; pass a torch.optim.Optimizer or a list")
    if hasattr(optimizer, "consolidate_state_dict"):  # as ZeroRedundancyOptimizer has
        raise ModelUnfit(
            f"optimizer {kind} shards its state without DTensors, so it cannot be checkpointed; "
            "use a plain optimizer, with fully_shard if the state must be sharded"
        )
    if type(optimizer).state_dict is not Optimizer.state_dict and not _nested(optimizer):
        others = sorted(map(str, optimizer.state_dict().keys() - {"state", "param_groups"}))
        if others:
            raise ModelUnfit(
                f"optimizer {kind} cannot be checkpointed: its state_dict has {others[0]!r}; use "
                "an optimizer that keeps all state in `state` and `param_groups`"
            )


def _nested(optimizer: Optimizer) -> list[Optimizer]:
    """The optimizers that a wrapper or a container has as attributes."""
    return [
        item
        for value in vars(optimizer).values()
        for item in (value if isinstance(value, (list, tuple)) else (value,))
        if isinstance(item, Optimizer) and item is not optimizer
    ]


def _unwrapped(optimizer: Optimizer) -> Optimizer:
    """The optimizer behind a proxy such as accelerate's."""
    return next(
        (inner for inner in _nested(optimizer) if inner.state is optimizer.state), optimizer
    )


def is_paged(holder: object) -> bool:
    """Whether this is an optimizer of bitsandbytes with paged state, or a tensor of such state.

    Such state is in managed memory. It looks like a CPU tensor, but under WSL the host may touch it
    only while no kernel runs.
    """
    return bool(getattr(holder, "is_paged", False))


def empty_for(
    parameter: torch.Tensor, dtype: torch.dtype, shape: tuple[int, ...], device: str | None = None
) -> torch.Tensor:
    """An empty tensor for a parameter's state, on its device and sharded to match.

    It is sharded like the parameter in the dimensions that have its size, and replicated in others.
    `device` applies only to the parameter's own shape: other state is small.
    """
    if shape == parameter.shape:  # fused kernels need the same strides
        return torch.empty_like(parameter, dtype=dtype, device=device)
    if not (shape and is_dtensor(parameter)):
        return torch.empty(shape, dtype=dtype, device=parameter.device)
    from torch.distributed.tensor import Replicate, empty

    same = [
        dim
        for dim, size in enumerate(shape)
        if len(shape) == parameter.ndim and size == parameter.shape[dim]
    ]
    placements = [
        placement if getattr(placement, "dim", None) in same else Replicate()
        for placement in parameter.placements
    ]
    return empty(shape, dtype=dtype, device_mesh=parameter.device_mesh, placements=placements)


def _fresh_state(optimizer: Optimizer) -> FreshState:
    """How to rebuild the state that the constructor made; empty if the optimizer has stepped.

    Constructors make only constants and copies of parameters, so any other value comes from a step.
    """
    state = {
        held: fields
        for held, fields in optimizer.state.items()
        if isinstance(held, torch.Tensor) and isinstance(fields, dict)
    }
    not_copies = {
        key for held in state for key, value in state[held].items() if not _is_copy(value, held)
    }
    fresh: FreshState = {}
    for held, fields in state.items():
        for key, value in fields.items():
            make = _factory_of(held, value, is_copy=key not in not_copies)
            if make is None:
                return {}
            fresh.setdefault(held, {})[key] = make
    return fresh


def _is_like(first: Any, second: Any) -> bool:
    """Whether both are dense tensors of the same kind, shape and dtype."""
    pair = first, second
    if not all(isinstance(value, torch.Tensor) and not value.is_sparse for value in pair):
        return False
    return len({(is_dtensor(value), value.shape, value.dtype) for value in pair}) == 1


def _is_copy(value: Any, parameter: torch.Tensor) -> bool:
    """Whether the value is a tensor that equals the parameter, in the value's dtype."""
    if not isinstance(value, torch.Tensor) or value.is_sparse or value.device != parameter.device:
        return False
    return torch.equal(local_tensor(value), local_tensor(parameter).to(value.dtype))


def _factory_of(parameter: torch.Tensor, value: Any, is_copy: bool) -> Callable[[], Any] | None:
    """A function that makes this value anew; None if no constructor would have made it."""
    if not isinstance(value, torch.Tensor):
        if isinstance(value, SCALARS):
            return lambda: value
        is_empty_container = type(value) in (list, tuple, dict) and not value
        return type(value) if is_empty_container else None
    dtype, shape = value.dtype, tuple(value.shape)
    if is_copy:
        return lambda: parameter.detach().to(dtype, copy=True)
    if value.is_sparse or is_paged(value):
        return None
    if not shape:
        return value.detach().clone().clone
    flat = local_tensor(value).reshape(-1)
    constant = flat[0].item() if flat.numel() else 0
    if not bool((flat == constant).all()):
        return None
    return lambda: empty_for(parameter, dtype, shape).fill_(constant)
