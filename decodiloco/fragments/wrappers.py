"""The wrappers that users put around a model: which are transparent, and which are refused."""

from __future__ import annotations

import sys
from collections.abc import Iterator

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decodiloco.errors import ModelUnfit

_WRAPPED_ATTRIBUTES = ("_orig_mod", "_checkpoint_wrapped_module")
_ADVICE = "use DistributedDataParallel, or FSDP2 (torch.distributed.fsdp.fully_shard)"


def unwrapped_parameters(model: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Parameter]]:
    """All parameters, named as without DDP, torch.compile and activation checkpointing."""
    for name, parameter in model._parameters.items():
        if parameter is not None:
            yield prefix + name, parameter
    is_data_parallel = isinstance(model, DistributedDataParallel | nn.DataParallel)
    for name, child in model._modules.items():
        if child is not None:
            is_wrapped = name in _WRAPPED_ATTRIBUTES or (is_data_parallel and name == "module")
            yield from unwrapped_parameters(child, prefix if is_wrapped else f"{prefix}{name}.")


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
    sharded = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", None)
    if sharded is not None:
        for module in model.modules():
            if isinstance(module, sharded):
                module.reshard()
