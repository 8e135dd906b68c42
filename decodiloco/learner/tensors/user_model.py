"""The model and optimizers that a user passed to `join`, checked against the run."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import nn
from torch.optim import Optimizer

from decodiloco.errors import LayoutDiffers, ModelUnfit
from decodiloco.fragments.layout import Layout, LayoutTensor
from decodiloco.fragments.trained_tensors import (
    layout_difference,
    reshard,
    trained_tensors,
    unwrapped_parameters,
)
from decodiloco.store.run.opening import Opening
from streams.errors import AskedWrongly

OnAdopt = Callable[[Mapping[str, nn.Parameter]], None]
Masters = Mapping[torch.Tensor, torch.Tensor]


class AdoptedParameters(dict[str, nn.Parameter]):
    """What `on_adopt` gets. `rows[name]` selects what was written: `...` unless it is split."""

    def __init__(
        self, parameters: Mapping[str, nn.Parameter], pieces: Sequence[LayoutTensor]
    ) -> None:
        super().__init__({each.model_name: parameters[each.model_name] for each in pieces})
        self.rows = {each.model_name: each.rows for each in pieces}


@dataclass(frozen=True, slots=True)
class UserModel:
    """See `decodiloco.join`."""

    module: nn.Module
    optimizers: tuple[Optimizer, ...]
    masters: Masters = field(default_factory=dict)
    on_adopt: OnAdopt | None = None

    def warn_of_split_rows(self, layout: Layout) -> None:
        """A hook that copies whole parameters to masters would round these at nearly every step."""
        rounded = [
            each.rows_of for each in layout.tensors if each.rows_of and each.dtype != "float32"
        ]
        if self.on_adopt is not None and rounded:
            warnings.warn(
                f"the run splits {rounded[0]} by rows, and `on_adopt` is called for each piece. If "
                "it updates master weights, copy only `parameters.rows[name]`, or pass `masters`",
                RuntimeWarning,
                stacklevel=1,
            )

    def parameters_in(self, opening: Opening) -> dict[str, nn.Parameter]:
        """The trained parameters by their names in a run. Raises LayoutDiffers."""
        trained = trained_tensors(self.module)
        difference = layout_difference(trained.layout(opening.run), opening.layout)
        if difference is None:
            return trained.tensors
        trained = trained_tensors(self.module, unwrap=False)
        if layout_difference(trained.layout(opening.run), opening.layout) is None:
            return trained.tensors
        raise LayoutDiffers(f"run {opening.run.name} was opened with another model: {difference}")


def as_optimizers(given: Optimizer | Iterable[Optimizer]) -> tuple[Optimizer, ...]:
    """One optimizer or several, as a tuple. Raises AskedWrongly for anything else."""
    optimizers = tuple(given) if isinstance(given, Iterable) else (given,)
    if not optimizers or not all(hasattr(each, "param_groups") for each in optimizers):
        kinds = ", ".join(type(each).__name__ for each in optimizers) or "none"
        raise AskedWrongly(f"join: pass a torch optimizer or a list of them, got {kinds}")
    return optimizers


class ParameterGuard:
    """Notices when the parameters of the join are no longer those of the model."""

    def __init__(self, module: nn.Module, parameters: Mapping[str, nn.Parameter]) -> None:
        self._module = module
        self._joined = [(name, each, _form_of(each)) for name, each in parameters.items()]
        self._uses = self._count_uses()
        self._links = self._list_links()

    def check(self) -> None:
        """Raises ModelUnfit. Walks the model only if one of its attributes has changed."""
        if not self._is_unchanged():
            reshard(self._module)
            self._check_uses()
        for name, parameter, form in self._joined:
            if _form_of(parameter) != form:
                raise _changed(name, "became {} {} on {}".format(*_form_of(parameter)))

    def _is_unchanged(self) -> bool:
        return all(members.get(key) is value for members, key, value in self._links)

    def _check_uses(self) -> None:
        """A new wrapper is harmless; a parameter that is replaced, or untied, is not."""
        uses = self._count_uses()
        for name, parameter, _ in self._joined:
            if uses[id(parameter)] < self._uses[id(parameter)]:
                raise _changed(name, "was replaced")
        self._links = self._list_links()

    def _count_uses(self) -> Counter[int]:
        return Counter(id(each) for _, each in unwrapped_parameters(self._module))

    def _list_links(self) -> list[tuple[Mapping[str, object], str, object]]:
        links: list[tuple[Mapping[str, object], str, object]] = []
        for module in self._module.modules():
            for members in (module._parameters, module._modules):
                if isinstance(members, dict):  # those of a scripted module are views
                    links += [(members, key, value) for key, value in members.items()]
        return links


def _form_of(tensor: torch.Tensor) -> tuple[torch.dtype, tuple[int, ...], torch.device]:
    return tensor.dtype, tuple(tensor.shape), tensor.device


def _changed(name: str, how: str) -> ModelUnfit:
    return ModelUnfit(
        f"parameter {name} {how} after the join, so the run no longer trains this model; load, "
        "convert, move, resize and shard the model before `join`, and then change it only in place"
    )
