"""Builds a causal language model of transformers in float32, without remote code or pickles.

`loading_options` gives the frozen base of `load_in_4bit`: NF4 in blocks of 64 with quantized
scales, by bitsandbytes. Every process quantizes the bfloat16 weights on its CPU, one matrix at a
time. So all devices get the same base, and none of them ever holds it unquantized.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import nn

from decodiloco.errors import ConfigInvalid
from decodiloco.training.text.hf_source import WEIGHT_FILES, import_hf, refusing
from streams.errors import UsageError

CONFIG_FILE = "config.json"
_ADVICE = "run.model.from must be a causal language model that the installed transformers includes"
_KEYS_THAT_LOAD = ("attn_implementation", "experts_implementation", "transformers_weights")


def parse_model_config(payload: bytes) -> Any:
    """The config of transformers, without the keys that can name hub kernels or other files."""

    def without_loaders(table: dict[str, Any]) -> dict[str, Any]:
        return {key: table[key] for key in table if not key.lstrip("_").startswith(_KEYS_THAT_LOAD)}

    loader = import_hf("transformers").AutoConfig
    with (
        tempfile.TemporaryDirectory() as folder,
        refusing("the model's config.json cannot be used", f"{_ADVICE}; remote code is never run"),
    ):
        values = json.loads(payload, object_hook=without_loaders)
        if values.get("quantization_config"):
            raise UsageError(
                "run.model.from is quantized; name the model that it was made from, and for QLoRA "
                "set load_in_4bit = true in [run.model.lora]"
            )
        Path(folder, CONFIG_FILE).write_text(json.dumps(values), encoding="utf-8")
        config = loader.from_pretrained(folder, trust_remote_code=False)
        config.get_text_config().use_cache = False
        return config


def fresh_model(config: bytes, seed: int) -> Any:
    """A model with weights drawn from `seed`. The global random state is unchanged."""
    loader, parsed = import_hf("transformers").AutoModelForCausalLM, parse_model_config(config)
    with refusing("the model cannot be built", _ADVICE), torch.random.fork_rng(devices=()):
        torch.default_generator.manual_seed(seed)
        return loader.from_config(parsed, dtype=torch.float32, trust_remote_code=False)


def pretrained_model(
    config: bytes, folder: Path, dtype: torch.dtype = torch.float32, in_4bit: bool = False
) -> Any:
    """A model with the weights in a folder. Raises UsageError unless it has all of them."""
    loader = import_hf("transformers").AutoModelForCausalLM
    if not any(folder.glob(WEIGHT_FILES)):
        raise UsageError(
            f"run.model.from: {folder} has no model.safetensors, and pickled weights are not "
            'loaded; convert them, or set model.weights = "fresh"'
        )
    with refusing(f"the model in {folder} cannot be loaded", _ADVICE):
        for index in folder.glob("model.safetensors.index.json"):
            for name in json.loads(index.read_bytes())["weight_map"].values():
                if not name.endswith(".safetensors"):
                    raise UsageError(f"{index} names {name!r}; convert it to safetensors")
        if (folder / "adapter_config.json").exists():
            raise UsageError(f"run.model.from: {folder} has an adapter; merge it into the model")
        model, report = loader.from_pretrained(
            folder,
            config=parse_model_config(config),
            dtype=dtype,
            use_safetensors=True,
            trust_remote_code=False,
            local_files_only=True,
            output_loading_info=True,
            **(loading_options() if in_4bit else {}),
        )
    if missing := sorted(report["missing_keys"]):
        raise UsageError(
            f"run.model.from: the weights in {folder} lack {len(missing)} tensors, such as "
            f'{missing[0]}; use a complete language model, or set model.weights = "fresh"'
        )
    return model


def check_causal(model: nn.Module) -> None:
    """Transformers also loads encoders such as BERT, which would see the token to predict."""
    with refusing("the model fails on a short text", _ADVICE), torch.no_grad():
        first, second = model.eval()(torch.tensor([[3, 4, 5, 6], [3, 7, 8, 9]])).logits
    if (first[0] - second[0]).norm() > 1e-3 * (first[1] - second[1]).norm():
        kind = type(getattr(model, "get_base_model", lambda: model)())  # below an adapter
        raise UsageError(f"{kind.__name__} attends to later tokens; {_ADVICE}")


def check_gradients(model: nn.Module, advice: str) -> None:
    """Tries a backward pass in training mode, and restores the buffers."""
    buffers = {name: each.clone() for name, each in model.named_buffers()}
    with refusing("the model fails in a training step", advice), torch.random.fork_rng(devices=()):
        model.train()(torch.tensor([[3, 4, 5, 6]])).logits.sum().backward()
    model.eval().zero_grad()
    for name, each in buffers.items():
        model.get_buffer(name).detach().copy_(each)


def frozen_tensors(model: nn.Module) -> bytes:
    """What the state dict has besides the trained parameters, as safetensors."""
    state = model.state_dict(keep_vars=True).items()
    frozen = {
        name: each.detach().clone().contiguous() for name, each in state if not each.requires_grad
    }
    return safetensors.torch.save(frozen)


def stored_model(config: bytes, frozen: bytes) -> nn.Module:
    """The model of a run, ready to take the run's parameters."""
    model: nn.Module = fresh_model(config, 0)
    tensors = safetensors.torch.load(frozen)
    model.load_state_dict(tensors, strict=False)
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(name not in tensors)
    return model


def check_bitsandbytes() -> None:
    """Raises UsageError without the extra. Imports nothing."""
    if find_spec("bitsandbytes") is None:
        raise UsageError('a 4-bit base needs bitsandbytes; pip install "decodiloco[hf,qlora]"')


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
