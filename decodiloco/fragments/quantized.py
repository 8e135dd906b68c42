"""What an opening records of a weight that bitsandbytes has quantized, and its comparison.

The parameter has only the codes; the scales are beside it. Quantizers of different devices round
a few of both differently, so they are compared by sketches: sums of the values under fixed random
signs. Two sketches are about as far apart, relative to their length, as their tensors.
"""

from __future__ import annotations

import json
import math
from functools import cache
from importlib import import_module
from typing import Any

import numpy as np
import torch
from blake3 import blake3

from decodiloco.fragments.part import is_dtensor

SKETCH_NUMBERS = 16
DISTANCE_MAX = 0.01  # NF4 itself moves a matrix by 0.09, rounding it to bfloat16 first by 0.02
_SETTINGS = ("shape", "quant_type", "blocksize", "use_double_quant")


def quantization_of(layer: Any, weight: torch.Tensor) -> str:
    """The record of a layer's parameter, as JSON; empty unless it is quantized."""
    if weight is not layer._parameters.get("weight"):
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
