"""Checksums of what a model has besides its trained parameters, and their comparison.

The checksum of a tensor x is the sum of bits(x[i, j, ...]) · a[i] · b[j] · ... modulo 2^64, with
fixed odd numbers a, b, ... for each axis, and the bits of the values as float32. So the checksums
of shards add up to that of the whole, and any single changed value changes it. It detects
accidents, not forgery.

`quantization_of` gives what an opening records of a weight that bitsandbytes has quantized, and
`quantization_difference` compares it. The parameter has only the codes; the scales are beside it.
Quantizers of different devices round a few of both differently, so they are compared by sketches:
sums of the values under fixed random signs. Two sketches are about as far apart, relative to their
length, as their tensors.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from functools import cache
from importlib import import_module
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from torch import nn
from torch.nn.parameter import is_lazy

from decodiloco.errors import ModelUnfit
from decodiloco.fragments.layout import UntrainedTensor
from decodiloco.fragments.part import is_dtensor, is_wrapper, local_tensor, part_of
from decodiloco.fragments.trained_tensors import reshard, unwrapped_modules

CHUNK_ELEMENTS = 2**18
_RUNNING_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
_LORA_FACTOR = re.compile(r"(?<=\.lora_)A(?=\.)|(?<=\.lora_embedding_)B(?=\.)")  # the random one

Shard = tuple[tuple[int, ...], UntrainedTensor]
"""Where a rank's part of a tensor starts, and the checksums of that part."""

SKETCH_NUMBERS = 16
DISTANCE_MAX = 0.01  # NF4 itself moves a matrix by 0.09, rounding it to bfloat16 first by 0.02
_SETTINGS = ("shape", "quant_type", "blocksize", "use_double_quant")


def untrained_shards(model: nn.Module, unchecked: Sequence[str] = ()) -> list[Shard]:
    """This rank's frozen parameters and buffers, but for names that match `unchecked`."""
    reshard(model)
    shards: list[Shard] = []
    known: dict[int, tuple[int | None, int | None]] = {}  # a tied tensor is read once
    for name, tensor, is_buffer, layer in _untrained(model):
        if not (tensor.is_nested or is_unchecked(name, unchecked)):
            quantization = quantization_of(layer, tensor)
            start = part_of(tensor).start
            if id(tensor) not in known:
                known[id(tensor)] = checksums(local_tensor(tensor), start)
            dtype = str(tensor.dtype).removeprefix("torch.")
            form = name, tuple(tensor.shape), dtype, is_buffer
            shards.append((start, UntrainedTensor(*form, *known[id(tensor)], quantization)))
    return shards


def running_statistics(model: nn.Module) -> dict[str, torch.Tensor]:
    """The buffers that BatchNorm and its relatives estimate from a learner's data, by name."""
    return {
        prefix + name: local_tensor(buffer)
        for prefix, module in unwrapped_modules(model)
        for name, buffer in module._buffers.items()
        if name in _RUNNING_STATISTICS and buffer is not None and not is_lazy(buffer)
    }


def is_unchecked(name: str, patterns: Sequence[str]) -> bool:
    """Whether `run.unchecked_tensors` exempts a tensor."""
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def add_shards(ranks: Sequence[Sequence[Shard]]) -> tuple[UntrainedTensor, ...]:
    """The whole tensors, by name. Raises ModelUnfit if replicas of a frozen parameter differ."""
    parts: dict[str, dict[tuple[int, ...], UntrainedTensor]] = {}
    for rank, shards in enumerate(ranks):
        for start, tensor in shards:
            first = parts.setdefault(tensor.name, {}).setdefault(start, tensor)
            if first.checksum == 0:  # an empty shard starts where another one does
                parts[tensor.name][start] = tensor
            elif tensor.checksum not in (first.checksum, 0) and not tensor.is_buffer:
                raise ModelUnfit(
                    f"frozen parameter {tensor.name} has other values on rank {rank} than on the "
                    "ranks before; load the same weights on all ranks of a learner"
                )
    return tuple(_whole(list(parts[name].values())) for name in sorted(parts))


def differences(
    run: Sequence[UntrainedTensor], ours: Sequence[UntrainedTensor], of_buffers: bool = False
) -> dict[str, str]:
    """By name, a phrase for each frozen parameter, or each buffer, that is not as in the run.

    A bfloat16 tensor equals a wider one that rounds to it. The random factor of a frozen LoRA
    adapter does not count while the other one is zero, as in the reference that TRL adds.
    """
    there, here = (
        {each.name: each for each in tensors if each.is_buffer == of_buffers}
        for tensors in (run, ours)
    )
    found = {}
    for name in sorted(there.keys() | here.keys()):
        partner = _LORA_FACTOR.sub(lambda match: "B" if match[0] == "A" else "A", name)
        is_idle = all(partner in each and each[partner].checksum == 0 for each in (here, there))
        if (phrase := _difference(here.get(name), there.get(name))) and not (
            partner != name and is_idle
        ):
            found[name] = f"{name} {phrase}"
    return found


def _difference(a: UntrainedTensor | None, b: UntrainedTensor | None) -> str | None:
    if a is None or b is None:
        return f"is only in {'this model' if a else 'the run'}"
    if b.quantization:
        return quantization_difference(a.quantization, b.quantization)
    if a.quantization and (a.shape, a.dtype) != (b.shape, b.dtype):  # older runs have the codes
        return "is quantized here, but not in the run"
    if a.shape != b.shape:
        return f"has shape {a.shape} here and {b.shape} in the run"
    dtypes = f" ({a.dtype} here, {b.dtype} there)" if a.dtype != b.dtype else ""
    return None if _has_same_values(a, b) else f"has other values than in the run{dtypes}"


def _has_same_values(a: UntrainedTensor, b: UntrainedTensor) -> bool:
    if "bfloat16" in (a.dtype, b.dtype) and a.rounded == b.rounded:
        return True
    return None in (a.checksum, b.checksum) or a.checksum == b.checksum


def frozen_difference(run: Sequence[UntrainedTensor] | None, model: nn.Module) -> str | None:
    """The first of the run's frozen parameters that an unsharded model lacks or has otherwise."""
    if run is None:
        return None
    names = {each.name for each in run}
    ours = [each for _, each in untrained_shards(model) if each.name in names]
    return next(iter(differences(run, ours).values()), None)


def adapter_config(model: nn.Module) -> str | None:
    """The adapter_config.json of a model with exactly one PEFT adapter in use."""
    for module in model.modules():
        configs = getattr(module, "peft_config", None)
        if isinstance(configs, dict):
            active: Any = getattr(module, "active_adapters", ()) if len(configs) > 1 else configs
            names = list(active() if callable(active) else active)
            if len(names) != 1:
                return None
            values = configs[names[0]].to_dict()
            return json.dumps(values, indent=2, sort_keys=True, default=_plain)
    return None


def adapter_configs(model: nn.Module) -> str | None:
    """As JSON, the config of each adapter by its place; None unless there are several."""
    modules = ((prefix, vars(each).get("peft_config")) for prefix, each in unwrapped_modules(model))
    tables = {id(each): (prefix, each) for prefix, each in modules if isinstance(each, dict)}
    found = {
        f"{prefix}{name}.config": config.to_dict()
        for prefix, configs in tables.values()
        for name, config in configs.items()
    }
    return json.dumps(found, sort_keys=True, default=_plain) if len(found) > 1 else None


def _plain(value: object) -> object:
    return sorted(value) if isinstance(value, set) else str(value)


def _untrained(model: nn.Module) -> Iterator[tuple[str, torch.Tensor, bool, nn.Module]]:
    """Buffers outside the state dict follow from the code, and statistics from a learner's data."""
    for prefix, module in unwrapped_modules(model):
        if ".original_module." in prefix:  # PEFT uses its trained copy; this may be a random head
            continue
        for name, parameter in module._parameters.items():
            if parameter is not None and not parameter.requires_grad and not is_lazy(parameter):
                yield prefix + name, parameter, False, module
        skipped = (*getattr(module, "_non_persistent_buffers_set", ()), *_RUNNING_STATISTICS)
        for name, buffer in module._buffers.items():
            if buffer is not None and name not in skipped and not is_lazy(buffer):
                yield prefix + name, buffer, True, module


def checksums(values: torch.Tensor, start: Sequence[int]) -> tuple[int | None, int | None]:
    """Of the values, and of them in bfloat16. None for values that this process does not have."""
    if values.is_meta:
        return None, None
    if values.layout is not torch.strided:  # as a dense tensor it may not fit into memory
        entries = values.to_sparse().coalesce()
        places = checksums(entries.indices(), (0, 0))[0] or 0
        exact_sum, rounded_sum = checksums(entries.values().flatten(), (0,))
        return (exact_sum or 0) ^ places, (rounded_sum or 0) ^ places
    if "float4" in str(values.dtype):  # two floats in a byte
        values = values.view(torch.uint8)
    if values.is_quantized or is_wrapper(values):
        values = values.dequantize()
    if values.is_complex():
        values, start = torch.view_as_real(values.resolve_conj()), (*start, 0)
    values, start = values.reshape(values.shape or (1,)), start or (0,)
    factors = [_factors(axis, first, values.shape[axis]) for axis, first in enumerate(start)]
    rows = max(1, CHUNK_ELEMENTS // max(1, math.prod(values.shape[1:])))
    exact = rounded = 0
    for first in range(0, len(values), rows):
        chunk = values[first : first + rows].cpu()
        own = [factors[0][first : first + rows], *factors[1:]]
        exact += (added := _weighted_sum(chunk, own))
        is_wide = chunk.is_floating_point() and chunk.dtype != torch.bfloat16
        rounded += _weighted_sum(chunk.bfloat16(), own) if is_wide else added
    return exact % 2**64, rounded % 2**64


def _weighted_sum(values: torch.Tensor, factors: Sequence[Any]) -> int:
    total: Any
    if values.is_floating_point():
        total = (values.float() + 0.0).numpy().view(np.uint32).astype(np.uint64)  # -0 becomes 0
    else:
        total = values.long().numpy().astype(np.uint64)
    for each in reversed(factors):
        total = total @ each
    return int(total)


def _factors(axis: int, first: int, count: int) -> Any:
    drawn = blake3(b"decodiloco checksum %d" % axis).digest(8 * count, seek=8 * first)
    return np.frombuffer(drawn, "<u8") | np.uint64(1)


def _whole(parts: Sequence[UntrainedTensor]) -> UntrainedTensor:
    if any(each.checksum is None for each in parts):
        return parts[0]._replace(checksum=None, rounded=None)
    return parts[0]._replace(
        checksum=sum(each.checksum or 0 for each in parts) % 2**64,
        rounded=sum(each.rounded or 0 for each in parts) % 2**64,
    )


def quantization_of(layer: Any, weight: torch.Tensor) -> str:
    """The record of a layer's parameter, as JSON; empty unless it is quantized."""
    if weight is not dict(layer._parameters.items()).get("weight"):
        return ""
    if state := getattr(weight, "quant_state", None) or getattr(layer, "quant_state", None):
        if getattr(state, "packing_format_for_cpu", False):
            layer.state_dict()  # undoes the repacking of an evaluation
        return _record_of_4bit(None if is_dtensor(weight) else weight.data, state)
    holders = weight, getattr(layer, "state", None)  # the first forward pass moves the scales
    for scales in (getattr(each, "SCB", None) for each in holders):
        if scales is not None:
            values = [] if is_dtensor(weight) else _sketch(weight.data * scales[:, None])
            record = {"shape": weight.shape, "quant_type": "int8", "scales": _sketch(scales)}
            return json.dumps(record | {"values": values})
    return ""


def quantization_like(original: torch.Tensor, record: str) -> str:
    """The record that a matrix gets if it is quantized to 4 bits with the settings of `record`."""
    bnb, settings = import_module("bitsandbytes.functional"), json.loads(record)
    codes, state = bnb.quantize_4bit(
        original.to(getattr(torch, settings["dtype"])).contiguous(),
        blocksize=settings["blocksize"],
        compress_statistics=settings["use_double_quant"],
        quant_type=settings["quant_type"],
    )
    return _record_of_4bit(codes, state)


def quantization_difference(ours: str, theirs: str) -> str | None:
    """A phrase that follows the tensor's name; None if both records are of the same matrix."""
    if not ours:
        return "is quantized in the run, and not here"
    here, there = json.loads(ours), json.loads(theirs)
    for key in _SETTINGS:
        if here.get(key) != there.get(key):
            return f"is quantized with {key} {here.get(key)} here and {there.get(key)} in the run"
    for a, b in ((here[key], there[key]) for key in ("scales", "values")):
        if a and b and math.dist(a, b) > DISTANCE_MAX * math.hypot(*b):
            dtypes = here.get("dtype"), there.get("dtype")
            source = " (quantized from {} here, from {} there)".format(*dtypes)
            return "has other values than in the run" + (source if dtypes[0] != dtypes[1] else "")
    return None


def _record_of_4bit(codes: torch.Tensor | None, state: Any) -> str:
    """A rank that has only a shard of the codes still has all scales."""
    bnb, scales = import_module("bitsandbytes.functional"), state.absmax
    if state.nested:
        scales = bnb.dequantize_blockwise(scales, state.state2) + state.offset
    settings = state.shape, state.quant_type, state.blocksize, state.nested
    record = dict(zip(_SETTINGS, settings, strict=True))
    record |= {"dtype": str(state.dtype).removeprefix("torch."), "scales": _sketch(scales)}
    values = [] if codes is None else _sketch(bnb.dequantize_4bit(codes, state))
    return json.dumps(record | {"values": values})


def _sketch(values: torch.Tensor) -> list[float]:
    """Number k adds up every 16th value from the k-th on, each with its sign."""
    signs, total = _signs().to(values.device), torch.zeros(SKETCH_NUMBERS, device=values.device)
    for number, chunk in enumerate(torch.split(values.flatten(), len(signs))):
        signed = chunk.float() * signs.roll(number)[: len(chunk)]
        padded = torch.nn.functional.pad(signed, (0, -len(chunk) % SKETCH_NUMBERS))
        total += padded.view(-1, SKETCH_NUMBERS).sum(0)
    return [float(f"{each:.5g}") for each in total.tolist()]


@cache
def _signs() -> torch.Tensor:
    drawn = np.frombuffer(blake3(b"decodiloco sketch").digest(2**18), np.uint8)
    return torch.from_numpy(np.where(drawn & 1, 1, -1).astype(np.float32))
