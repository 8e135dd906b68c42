"""Finds each tensor of a checkpoint: in the run if it was trained, or else in the template."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate

import torch

from decodiloco.errors import NotExportable
from decodiloco.training.export.architecture import Architecture, Conversion, Tensors
from decodiloco.training.export.model import LazyTensor
from decodiloco.training.export.template import Template, lazy_like

_ADVICE = (
    "call `save_pretrained` on the model that the run trains, and name that folder with --like"
)


@dataclass(frozen=True, slots=True)
class Trained:
    """`tensors` has a tied tensor under each of its names; `names` are those of each tensor."""

    tensors: Sequence[LazyTensor]
    names: Sequence[Sequence[str]]


def all_tensors(model: torch.nn.Module, only_trained: bool = False) -> Trained:
    """The state dict of a live model, without a copy."""
    state = model.state_dict(keep_vars=True)
    names: dict[int, list[str]] = {}
    for name, tensor in state.items():
        if tensor.requires_grad or not only_trained:
            names.setdefault(id(tensor), []).append(name)
    kept = [name for each in names.values() for name in each]
    return Trained(
        [lazy_like(name, state[name], state[name].detach) for name in kept], [*names.values()]
    )


class TensorMatcher:
    """Accepts tensors under their model names or, as transformers 4 has them, checkpoint names.

    After `match`, `copied` are the names of the tensors that come from the template.
    """

    def __init__(
        self,
        architecture: Architecture,
        template: Template,
        trained: Trained,
    ) -> None:
        self.conversions = architecture.conversions()
        self.copied: list[str] = []
        self._architecture = architecture
        self._template = template
        self._known = {
            *architecture.tied,
            *(name for each in self.conversions for name in each.in_model | each.in_checkpoint),
        }
        prefix = wrapper_prefix([tensor.name for tensor in trained.tensors], self._known)
        self._trained = {each.name.removeprefix(prefix): each for each in trained.tensors}
        self._unused = {
            names[0]: [name.removeprefix(prefix) for name in names] for names in trained.names
        }
        self._first_names = {name: key for key, names in self._unused.items() for name in names}

    def is_untied(self) -> bool:
        """Whether the run has tensors apart that the config claims to be one."""
        first = self._first_names
        return any(first.get(a) != first.get(b) for a, b in self._architecture.tied.items())

    def match(self) -> list[LazyTensor]:
        """The checkpoint's tensors. Raises NotExportable unless they include every trained one."""
        self._refuse([key for key, names in self._unused.items() if self._known.isdisjoint(names)])
        order = {name: index for index, name in enumerate(self._trained)}  # reads each blob once
        conversions = sorted(self.conversions, key=lambda each: order.get(min(each.in_model), -1))
        tensors = [tensor for each in conversions for tensor in self._match_one(each)]
        self._refuse(list(self._unused))
        return tensors

    def _match_one(self, conversion: Conversion) -> list[LazyTensor]:
        if not self._has_model_names(conversion):
            return [self._take(*each) for each in conversion.in_checkpoint.items()]
        sources = [self._take(*each) for each in conversion.in_model.items()]
        if conversion.is_renaming:
            return [replace(sources[0], name=name) for name in conversion.in_checkpoint]
        converted: Tensors = {}

        def read(name: str) -> torch.Tensor:
            if name not in converted:
                values = {each.name: torch.from_numpy(each.read()) for each in sources}
                converted.update(self._architecture.to_checkpoint(values))
            return converted.pop(name)

        targets = conversion.in_checkpoint.items()
        return [lazy_like(name, like, partial(read, name)) for name, like in targets]

    def _has_model_names(self, conversion: Conversion) -> bool:
        if any(name in self._trained for name in conversion.in_model):
            return True
        if any(name in self._trained for name in conversion.in_checkpoint):
            return False
        if self._template.is_checkpoint:
            return not all(map(self._untrained, conversion.in_checkpoint))
        return True

    def _take(self, name: str, like: torch.Tensor) -> LazyTensor:
        source = self._template.description
        if name in self._trained:
            tensor, holder = self._trained[name], "the run"
            self._unused.pop(self._first_names[name], None)
        elif found := self._untrained(name):
            tensor, holder = found, "the weights"
            self.copied.append(name)
        else:
            raise NotExportable(
                f"{self._architecture.name} needs tensor {name}, which is neither in the run nor "
                f"in the safetensors files of {source}; {_ADVICE}"
            )
        if tensor.shape != tuple(like.shape):
            raise NotExportable(
                f"tensor {name} has shape {tensor.shape} in {holder}, but {tuple(like.shape)} by "
                f"the config of {source}; {_ADVICE}"
            )
        return replace(tensor, name=name)

    def _untrained(self, name: str) -> LazyTensor | None:
        """Checkpoints may have a tied name, no prefix, or the old names of LayerNorm."""
        tensors = self._template.tensors()
        names = [name, *(each for each, kept in self._architecture.tied.items() if kept == name)]
        names.append(name.replace("Norm.weight", "Norm.gamma").replace("Norm.bias", "Norm.beta"))
        prefix = f"{self._architecture.model.base_model_prefix}."
        names += [each.removeprefix(prefix) for each in names]
        return next((tensors[each] for each in names if each in tensors), None)

    def _refuse(self, unused: Sequence[str]) -> None:
        if not unused:
            return
        is_adapter = any("lora_" in name for name in unused)
        advice = "name the folder of the saved adapter with --like" if is_adapter else _ADVICE
        raise NotExportable(
            f"{self._architecture.name} of {self._template.description} has no place for "
            f"{len(unused)} of the run's tensors, such as {unused[0]}; {advice}"
        )


def wrapper_prefix(names: Sequence[str], known: Collection[str]) -> str:
    """The path of the model in the module that joined, such as `model.` in a LightningModule."""
    prefixes = accumulate((f"{part}." for part in names[0].split(".")), initial="")
    shared = [prefix for prefix in prefixes if all(name.startswith(prefix) for name in names)]
    return max(shared, key=lambda each: sum(name.removeprefix(each) in known for name in names))
