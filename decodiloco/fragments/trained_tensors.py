"""Finds a module's trained tensors through its wrappers; checks that a run can train them."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decodiloco.config import RunConfig
from decodiloco.errors import ModelUnfit
from decodiloco.fragments.layout import Dtype, Layout, UntrainedTensor
from decodiloco.fragments.part import is_dtensor, is_wrapper, local_tensor, read_local
from decodiloco.fragments.partition import TensorSpec, partition

_DTYPES: dict[torch.dtype, Dtype] = {
    torch.float32: "float32",
    torch.bfloat16: "bfloat16",
    torch.float16: "float16",
}
_SHARDED = ("FlatParameter", "ShardedTensor", "UninitializedParameter")
_NAME_LENGTH_MAX = 300

_WRAPPED_ATTRIBUTES = ("_orig_mod", "_checkpoint_wrapped_module")
_ADVICE = "use DistributedDataParallel, or FSDP2 (torch.distributed.fsdp.fully_shard)"


@dataclass(frozen=True, slots=True)
class TrainedTensors:
    """The trained tensors of a module: their specs, and by name the parameters and their values.

    For a sharded module, `untrained` gathers what the other ranks have of the rest.
    """

    specs: tuple[TensorSpec, ...]
    tensors: dict[str, nn.Parameter]
    read: Callable[[str], npt.NDArray[np.float32]]
    module: nn.Module
    untrained: Callable[[], tuple[UntrainedTensor, ...]] | None = None

    def layout(self, run: RunConfig) -> Layout:
        """The layout that these tensors have in a run."""
        return partition(self.specs, run)


def trained_tensors(model: nn.Module, unwrap: bool = True) -> TrainedTensors:
    """The trainable parameters of a module, with shared memory counted once.

    Tied weights get the first of their sorted names; the others become aliases. Buffers and frozen
    parameters are excluded. Raises ModelUnfit with the name of an
    unsupported tensor and the reason.

    Without `unwrap`, names keep the prefixes of DDP and activation checkpointing, as they do in
    runs that older releases opened.
    """
    check_wrappers(model)
    reshard(model)
    named = unwrapped_parameters(model) if unwrap else model.named_parameters("", True, False)
    names: dict[int, list[str]] = {}
    parameters: dict[int, nn.Parameter] = {}
    for name, parameter in named:
        if parameter.requires_grad:
            name = name.replace("_orig_mod.", "")  # torch.compile's wrapper
            names.setdefault(id(parameter), []).append(name)
            parameters[id(parameter)] = parameter
    if not parameters:
        raise ModelUnfit("the model has no trainable parameter")
    for identity, parameter in parameters.items():
        _check(min(names[identity]), parameter)
    _check_one_device({min(names[key]): parameter for key, parameter in parameters.items()})
    embeddings, head = _embeddings(model), _head(model)
    specs: list[TensorSpec] = []
    tensors: dict[str, nn.Parameter] = {}
    for group in _by_memory(parameters, names):
        known_as = sorted({name for identity in group for name in names[identity]})
        parameter = parameters[group[0]]
        specs.append(
            TensorSpec(
                name=known_as[0],
                shape=tuple(parameter.shape),
                dtype=_DTYPES[parameter.dtype],
                is_embedding=any(identity in embeddings for identity in group),
                aliases=tuple(known_as[1:]),
                is_head=any(identity in head for identity in group),
            )
        )
        tensors[known_as[0]] = parameter
    specs.sort(key=lambda spec: spec.name)
    return TrainedTensors(tuple(specs), tensors, lambda name: read_local(tensors[name]), model)


def _embeddings(model: nn.Module) -> frozenset[int]:
    """Weights that are looked up by row, also when an output layer is tied to them."""
    return frozenset(
        id(module.weight)
        for module in model.modules()
        if isinstance(module, (nn.Embedding, nn.EmbeddingBag))
    )


def _head(model: nn.Module) -> frozenset[int]:
    """The parameters of the last linear layer, unless its size recurs, as in a stack of blocks."""
    linear = [module for module in model.modules() if isinstance(module, nn.Linear)]
    sizes = [(each.in_features, each.out_features) for each in linear]
    is_head = bool(sizes) and sizes[-1] not in sizes[:-1]
    return frozenset(map(id, linear[-1].parameters() if is_head else ()))


def _by_memory(parameters: dict[int, nn.Parameter], names: dict[int, list[str]]) -> list[list[int]]:
    """Groups parameters that are the same memory. Raises ModelUnfit for a partial overlap."""
    groups: dict[int, list[int]] = {}
    for identity, parameter in parameters.items():
        memory = identity if is_wrapper(parameter) else parameter.untyped_storage().data_ptr()
        groups.setdefault(memory, []).append(identity)
    tied: list[list[int]] = []
    for group in groups.values():
        same: dict[tuple[object, ...], list[int]] = {}
        spans: list[tuple[int, int, str]] = []
        for identity in group:
            parameter = parameters[identity]
            start = int(parameter.storage_offset())
            view = (start, tuple(parameter.shape), parameter.stride(), parameter.dtype)
            if view not in same:
                last = start + sum(
                    (int(size) - 1) * int(stride)
                    for size, stride in zip(parameter.shape, parameter.stride(), strict=True)
                )
                spans.append((start, last, min(names[identity])))
            same.setdefault(view, []).append(identity)
        spans.sort()
        for (_, last, name), (start, _, other) in itertools.pairwise(spans):
            if start <= last:
                first, second = sorted((name, other))
                raise ModelUnfit(f"{first} and {second} share part of their memory")
        tied.extend(same.values())
    return tied


def _check(name: str, parameter: nn.Parameter) -> None:
    kinds = {kind.__name__ for kind in type(parameter).__mro__}
    kinds |= {kind.__name__ for kind in type(parameter.data).__mro__}
    why = None
    if any(kind in kinds for kind in _SHARDED):
        why = "is sharded or uninitialized; a learner trains plain tensors and DTensors"
    elif is_dtensor(parameter) and any(each.is_partial() for each in parameter.placements):
        why = "has the placement Partial; supported are Shard and Replicate"
    elif len(name) > _NAME_LENGTH_MAX:
        why = f"has a name of more than {_NAME_LENGTH_MAX} characters"
    elif parameter.is_meta:
        why = "is on the meta device: it has no values yet"
    elif parameter.is_complex():
        why = "is complex; use two real tensors"
    elif parameter.layout is not torch.strided:
        why = f"is {parameter.layout}; only dense tensors can be trained"
    elif parameter.dtype not in _DTYPES:
        known = ", ".join(_DTYPES.values())
        why = f"is {str(parameter.dtype).removeprefix('torch.')}; supported are {known}"
    elif parameter.numel() == 0:
        why = "holds no elements"
    elif is_wrapper(local := local_tensor(parameter)):
        why = (
            f"is a {type(local).__name__} without one plain tensor of its values; train it in "
            "float32 or bfloat16, or freeze it"
        )
    if why:
        raise ModelUnfit(f"parameter {name} {why}")


def _check_one_device(parameters: dict[str, nn.Parameter]) -> None:
    devices: dict[str, str] = {}
    for name in sorted(parameters):
        devices.setdefault(str(parameters[name].device), name)
    if len(devices) > 1:
        locations = ", ".join(f"{name} on {device}" for device, name in devices.items())
        raise ModelUnfit(
            f"the model is on several devices ({locations}); put it on one. If a trainer has "
            "spread it (device_map), show each process one GPU: start as many --learners as "
            "there are GPUs, add `--set here.device=cuda:0`, or use torchrun"
        )


def layout_difference(ours: Layout, theirs: Layout) -> str | None:
    """None if two layouts are of the same model; else one line that names the first difference.

    Where a tensor lies and how it is split is the run's choice, which differs between releases.
    Ours may have float32 where the run has 16 bits: it holds every value of the run.
    """
    mine = {tensor.name: tensor for tensor in ours.model_tensors}
    other = {tensor.name: tensor for tensor in theirs.model_tensors}
    for tensor in theirs.model_tensors:
        if untied := sorted(mine.keys() & set(tensor.aliases)):
            return (
                f"the run ties {untied[0]} to {tensor.name}, this model does not "
                "(FSDP2 unties weights that are in different `fully_shard` groups)"
            )
    for name in sorted(mine.keys() | other.keys()):
        if name not in mine:
            return f"the run has {name}, this model does not"
        if name not in other:
            return f"this model has {name}, the run does not"
        for field in ("shape", "dtype", "rule", "aliases"):
            here, there = getattr(mine[name], field), getattr(other[name], field)
            if here != there and (field, here) != ("dtype", "float32"):
                advice = "; train it in float32, which can join any run" * (field == "dtype")
                return f"{name}: {field} is {here} here and {there} in the run{advice}"
    return None


def unwrapped_parameters(model: nn.Module) -> Iterator[tuple[str, nn.Parameter]]:
    """All parameters, named as without DDP, torch.compile and activation checkpointing."""
    for prefix, module in unwrapped_modules(model):
        for name, parameter in module._parameters.items():
            if parameter is not None:
                yield prefix + name, parameter


def unwrapped_modules(model: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Module]]:
    """All modules, each with the prefix of its tensors' names."""
    yield prefix, model
    is_data_parallel = isinstance(model, DistributedDataParallel | nn.DataParallel)
    for name, child in model._modules.items():
        if child is not None:
            is_wrapped = name in _WRAPPED_ATTRIBUTES or (is_data_parallel and name == "module")
            yield from unwrapped_modules(child, prefix if is_wrapped else f"{prefix}{name}.")


def check_wrappers(model: nn.Module) -> None:
    """Raises ModelUnfit for frameworks whose shards do not say where they are in a tensor."""
    for module in model.modules():
        for kind in type(module).__mro__:
            if kind.__name__ == "FullyShardedDataParallel":
                raise ModelUnfit(f"FSDP1 shards flat buffers, which is not supported; {_ADVICE}")
            if kind.__module__.startswith("megatron.") and hasattr(module, "bucket_groups"):
                raise ModelUnfit(f"Megatron's flat buffers are not supported; {_ADVICE}")
    for name, parameter in model.named_parameters():
        if hasattr(parameter, "ds_id"):
            raise ModelUnfit(
                f"parameter {name} is sharded by DeepSpeed ZeRO-3, which is not supported; "
                f"{_ADVICE}"
            )


def reshard(model: nn.Module) -> None:
    """Gives FSDP2 modules their sharded parameters back. Needs no communication.

    After a forward without a backward they keep gathered copies, which would hide an adoption.
    """
    for module in sharded_modules(model):
        module.reshard()


def sharded_modules(model: nn.Module) -> list[Any]:
    """Those that were passed to `fully_shard`, outermost first."""
    sharded = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", None)
    return [each for each in model.modules() if isinstance(each, sharded)] if sharded else []
