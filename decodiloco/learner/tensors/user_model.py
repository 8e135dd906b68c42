"""The model and optimizers that a user passed to `join`, checked against the run.

Only the trained tensors are merged, so all learners must have equal frozen ones. `ParameterGuard`
checks after each step that the model still trains the parameters that it joined with.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from decodiloco.errors import ConfigInvalid, LayoutDiffers, ModelUnfit, warn
from decodiloco.fragments.layout import Layout, LayoutTensor, UntrainedTensor
from decodiloco.fragments.model_identity import setting_difference, transformers_config
from decodiloco.fragments.part import local_tensor
from decodiloco.fragments.trained_tensors import (
    layout_difference,
    reshard,
    trained_tensors,
    unwrapped_parameters,
)
from decodiloco.fragments.untrained import (
    adapter_config,
    adapter_configs,
    differences,
    is_unchecked,
)
from decodiloco.learner.batch_norm.hooks import ModelHooks
from decodiloco.learner.checkpoint.registered import RegisteredState
from decodiloco.store.run.opening import Opening
from streams.errors import UsageError

# A parameter is reported as frozen after this many steps. Shorter pauses are normal where two
# optimizers take turns.
FROZEN_STEPS_MIN = 20

OnAdopt = Callable[[Mapping[str, nn.Parameter]], None]
ReadUntrained = Callable[[nn.Module, Sequence[str]], Sequence[UntrainedTensor]]
Masters = Mapping[torch.Tensor, torch.Tensor]


class AdoptedParameters(dict[str, nn.Parameter]):
    """What `on_adopt` gets. `rows[name]` selects what was written: `...` unless it is split."""

    def __init__(
        self, parameters: Mapping[str, nn.Parameter], pieces: Sequence[LayoutTensor]
    ) -> None:
        super().__init__({piece.model_name: parameters[piece.model_name] for piece in pieces})
        self.rows = {piece.model_name: piece.rows for piece in pieces}


@dataclass(frozen=True)
class UserModel:
    """The arguments of `decodiloco.join` that describe the model; `registered` is its `state`."""

    module: nn.Module
    optimizers: tuple[Optimizer, ...]
    masters: Masters = field(default_factory=dict)
    on_adopt: OnAdopt | None = None
    registered: dict[str, Any] = field(default_factory=dict)
    averages: Collection[str] | None = None

    @cached_property
    def hooks(self) -> ModelHooks:
        """Ours on the module, for BatchNorm."""
        return ModelHooks()

    @cached_property
    def state(self) -> RegisteredState:
        """The objects that the script has registered to be kept in checkpoints."""
        return RegisteredState(self.module, self.registered, self.averages)

    def warn_of_split_rows(self, layout: Layout) -> None:
        """Warns if there is an `on_adopt` hook, and the run splits a 16-bit parameter by rows.

        A hook that copies whole parameters to masters would round these at nearly every step.
        """
        rounded = [
            entry.rows_of for entry in layout.tensors if entry.rows_of and entry.dtype != "float32"
        ]
        if self.on_adopt is not None and rounded:
            warn(
                f"the run splits {rounded[0]} by rows, and `on_adopt` is called for each piece. If "
                "it updates master weights, copy only `parameters.rows[name]`, or pass `masters`"
            )

    def parameters_in(self, opening: Opening) -> dict[str, nn.Parameter]:
        """The trained parameters by their names in a run. Raises LayoutDiffers."""
        trained = trained_tensors(self.module)
        other_model = f"run {opening.run.name} was created for another model"
        try:
            difference = layout_difference(trained.layout(opening.run), opening.layout)
        except ConfigInvalid:  # no setting helps, since the run's own model fits them
            raise LayoutDiffers(
                f"{other_model} ({opening.model_name}); for this one, create a run of another name"
            ) from None
        if difference is None:
            return trained.tensors
        # Runs of older releases have the prefixes of DDP and activation checkpointing in their
        # names.
        trained = trained_tensors(self.module, unwrap=False)
        if layout_difference(trained.layout(opening.run), opening.layout) is None:
            return trained.tensors
        raise LayoutDiffers(f"{other_model}: {difference}")

    def check_untrained(self, opening: Opening, read: ReadUntrained) -> None:
        """Compares frozen parameters, buffers and adapter settings with those of the run.

        Raises LayoutDiffers for another frozen parameter, or other settings of the adapter.

        Warns of what may be state: a buffer, or a frozen copy of what is trained, such as an EMA.
        """
        if opening.untrained is None:  # the run was created without a record of them
            return
        run = opening.run.name
        ours = read(self.module, opening.run.unchecked_tensors)
        setting = setting_difference(adapter_config(self.module), opening.adapter)
        setting = setting or setting_difference(adapter_configs(self.module), opening.adapters)
        if setting:
            raise LayoutDiffers(
                f"run {run}: the adapter's {setting}, so the same tensors would be another model; "
                "use the run's value, or create a new run"
            )
        way_out = "create a new run with its name in run.unchecked_tensors"
        frozen = differences(opening.untrained, ours)
        shared = {tensor.name for tensor in opening.untrained} & frozen.keys()
        copies = [frozen.pop(name) for name in self._copies_of_trained(shared)]
        if different := [*frozen.values()]:
            raise LayoutDiffers(
                f"run {run}: frozen parameter {different[0]} ({len(different)} in all); load the "
                "same revision in the same dtype, or in float32 where the run has bfloat16; what "
                "is drawn or computed at the start, save once and load everywhere. If it may "
                f"differ, {way_out}"
            )
        if copies:
            warn(
                f"run {run}: frozen parameter {copies[0]} ({len(copies)} in all). It is a copy of "
                "this process's initial weights; if it is a reference, use one seed or file for all"
            )
        if buffers := [*differences(opening.untrained, ours, of_buffers=True).values()]:
            warn(
                f"run {run}: buffer {buffers[0]} ({len(buffers)} in all), and buffers are not "
                "merged. If it is a constant, use one seed or file for all learners; otherwise "
                f"{way_out}"
            )
        config = opening.model_config
        setting = config and setting_difference(transformers_config(self.module), config)
        if setting:
            warn(f"run {run}: the model's {setting}; use the run's value, as exports do")

    def _copies_of_trained(self, names: Collection[str]) -> list[str]:
        """Those of these frozen parameters that equal a trained one.

        A constant tensor, such as a new bias of zeros, is equal by chance and does not count.
        """
        named = dict(unwrapped_parameters(self.module))
        trained = [
            local_tensor(parameter) for parameter in named.values() if parameter.requires_grad
        ]
        frozen = {name: local_tensor(named[name]) for name in sorted(names) if name in named}
        return [
            name
            for name, values in frozen.items()
            if any(
                other.shape == values.shape and other.to(values).equal(values) for other in trained
            )
            and values.ne(values.flatten()[:1]).any()
        ]


def as_optimizers(given: Optimizer | Iterable[Optimizer]) -> tuple[Optimizer, ...]:
    """One optimizer or several, as a tuple. Raises UsageError for anything else."""
    optimizers = tuple(given) if isinstance(given, Iterable) else (given,)
    if not optimizers or not all(hasattr(optimizer, "param_groups") for optimizer in optimizers):
        kinds = ", ".join(type(optimizer).__name__ for optimizer in optimizers) or "none"
        raise UsageError(f"join: pass a torch optimizer or a list of them, got {kinds}")
    return optimizers


class ParameterGuard:
    """Notices when the parameters of the join are no longer those that the model trains."""

    def __init__(
        self,
        module: nn.Module,
        parameters: Mapping[str, nn.Parameter],
        optimizers: Sequence[Optimizer] = (),
        unchecked: Sequence[str] = (),
    ) -> None:
        self._module = module
        self._optimizers = optimizers
        self._unchecked = unchecked
        # Each trained parameter with its dtype, shape and device at the join.
        self._joined = [
            (name, parameter, _form_of(parameter)) for name, parameter in parameters.items()
        ]
        self._uses = self._count_uses()
        self._trained = {
            id(parameter) for parameter in module.parameters() if parameter.requires_grad
        }
        self._frozen_steps: Counter[str] = Counter()  # by name, the steps in a row so far
        self._record_structure()

    def check(self) -> None:
        """Checks that no parameter was replaced, converted or unfrozen since the join.

        Raises ModelUnfit. Walks the model only if one of its attributes has changed.
        """
        if not self._is_unchanged():
            reshard(self._module)
            self._check_uses()
        for name, parameter, form in self._joined:
            if _form_of(parameter) != form:
                raise _changed(name, "became {} {} on {}".format(*_form_of(parameter)))
        self._check_unfrozen()
        self._warn_of_frozen()

    def _check_unfrozen(self) -> None:
        """Raises ModelUnfit if a parameter that the run does not merge is being trained.

        `requires_grad` alone proves nothing, since a copy of the model, such as an EMA, has it too.
        """
        unfrozen = [(name, other) for name, other in self._untrained if other.requires_grad]
        if not unfrozen:
            return
        groups = (group for optimizer in self._optimizers for group in optimizer.param_groups)
        optimized = {id(tensor) for group in groups for tensor in group["params"]}
        for name, parameter in unfrozen:
            if parameter.grad is not None or id(parameter) in optimized:
                raise ModelUnfit(
                    f"parameter {name} became trainable after the join, but the run does not merge "
                    "it; keep it frozen, or create a run in which it is trainable from the start"
                )

    def _warn_of_frozen(self) -> None:
        """Warns when a merged parameter has been frozen for `FROZEN_STEPS_MIN` steps in a row."""
        frozen = [name for name, parameter, _ in self._joined if not parameter.requires_grad]
        self._frozen_steps = Counter({name: self._frozen_steps[name] + 1 for name in frozen})
        if late := [name for name in frozen if self._frozen_steps[name] == FROZEN_STEPS_MIN]:
            warn(
                f"parameter {late[0]} ({len(late)} in all) was frozen after the join, but the run "
                "still merges and changes it; to keep its values, create a run with it frozen"
            )

    def _is_unchanged(self) -> bool:
        """Whether every module has the same parameters and children as at `_record_structure`."""
        is_same = all(members.get(key) is value for members, key, value in self._links)
        return is_same and all(len(members) == size for members, size in self._sizes)

    def _check_uses(self) -> None:
        """Raises ModelUnfit if the model uses a parameter in fewer places than at the join.

        A new wrapper is harmless; a parameter that is replaced, or untied, is not.
        """
        uses = self._count_uses()
        for name, parameter, _ in self._joined:
            if uses[id(parameter)] < self._uses[id(parameter)]:
                raise _changed(name, "was replaced")
        self._record_structure()

    def _count_uses(self) -> Counter[int]:
        """In how many places the model uses each parameter, by its `id`."""
        return Counter(id(parameter) for _, parameter in unwrapped_parameters(self._module))

    def _record_structure(self) -> None:
        """Records the model's structure for `_is_unchanged`, and its untrained parameters."""
        modules = self._module.modules()
        tables: list[Any] = [
            table for module in modules for table in (module._parameters, module._modules)
        ]
        # A scripted module has views instead.
        tables = [table for table in tables if isinstance(table, dict)]
        self._links = [(table, key, value) for table in tables for key, value in table.items()]
        self._sizes = [(members, len(members)) for members in tables]
        named = unwrapped_parameters(self._module)
        self._untrained = [
            (name, parameter)
            for name, parameter in named
            if id(parameter) not in self._trained and not is_unchecked(name, self._unchecked)
        ]


def _form_of(tensor: torch.Tensor) -> tuple[torch.dtype, tuple[int, ...], torch.device]:
    return tensor.dtype, tuple(tensor.shape), tensor.device


def _changed(name: str, how: str) -> ModelUnfit:
    """The error for a parameter that has changed since the join."""
    return ModelUnfit(
        f"parameter {name} {how} after the join, so the run no longer trains this model; load, "
        "convert, move, resize and shard the model before `join`, and then change it only in place"
    )
