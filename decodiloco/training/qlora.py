"""The frozen base of `load_in_4bit`: NF4 in blocks of 64 with quantized scales, by bitsandbytes.

Every process quantizes the bfloat16 weights on its CPU, one matrix at a time. So all devices get
the same base, and none of them ever holds it unquantized.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib.util import find_spec
from typing import Any

import torch
from torch import nn

from decodiloco.errors import ConfigInvalid
from decodiloco.training.text.hf_source import import_hf
from streams.errors import AskedWrongly


def check_bitsandbytes() -> None:
    """Raises AskedWrongly without the extra. Imports nothing."""
    if find_spec("bitsandbytes") is None:
        raise AskedWrongly('a 4-bit base needs bitsandbytes; pip install "decodiloco[hf,qlora]"')


def loading_options() -> dict[str, Any]:
    """For `from_pretrained`."""
    check_bitsandbytes()
    config = import_hf("transformers").BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True
    )
    return {"quantization_config": config, "device_map": "cpu"}


def quantized_layers(model: nn.Module) -> dict[str, Any]:
    """The 4-bit layers, by name."""
    return {name: each for name, each in model.named_modules() if hasattr(each, "quant_state")}


def set_precision(model: nn.Module, precision: str) -> None:
    """Sets the dtype of the products; the quantized values do not depend on it."""
    for layer in quantized_layers(model).values():
        layer.compute_dtype = torch.bfloat16 if precision == "bf16" else torch.float32
        layer.support_avx512bf16_for_cpu = False  # an evaluation would repack it, and round


def check_quantized(base: Any, modules_to_save: Sequence[str]) -> None:
    """Raises ConfigInvalid if a trained module is quantized, or if most of the base is not."""
    layers = quantized_layers(base)
    for saved in modules_to_save:
        if name := next((name for name in layers if f".{saved}." in f".{name}."), None):
            raise ConfigInvalid(
                f"run.model.lora.modules_to_save: {name} is held in 4 bits and cannot be trained "
                "in full; name it in `targets` instead, or leave out load_in_4bit"
            )
    stacks = {name: each.numel() for name, each in base.named_parameters() if each.ndim > 2}
    if sum(stacks.values()) > sum(x.in_features * x.out_features for x in layers.values()):
        raise ConfigInvalid(
            f"run.model.lora.load_in_4bit: most of {type(base).__name__} is in tensors such as "
            f"{max(stacks, key=stacks.__getitem__)}, and bitsandbytes quantizes only linear "
            "layers; leave out load_in_4bit, or take a model without fused experts"
        )
