"""Exports the built-in decoder as a GPT-2 with a byte-level tokenizer."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count

import numpy as np

from decodiloco.config import ModelConfig
from decodiloco.training.export.model import (
    GENERATION_CONFIG,
    TOKENIZER_CONFIG,
    ExportedModel,
    LazyTensor,
    encode_json,
)

BYTE_VALUES = 256

END_TOKEN = "\0"  # Evaluation tools need one, and training text never has this byte.

_TOKEN_IDS = {"bos_token_id": 0, "eos_token_id": 0, "pad_token_id": 0}

_EMBEDDINGS = ("transformer.wte", "transformer.wpe", "lm_head")


def byte_decoder_as_gpt2(model: ModelConfig, trained: Sequence[LazyTensor]) -> ExportedModel | None:
    """Converts the built-in byte-level decoder to a Hugging Face GPT-2, with a tokenizer.

    The two are the same model if the biases are zero and the GELU is exact. Returns None unless
    `trained` are the tensors of the decoder that `model` describes.
    """
    layers = {f"{name}.weight": (gpt2_name, shape) for name, gpt2_name, shape in _layers(model)}
    shapes = {name: shape for name, (_, shape) in layers.items()}
    if {tensor.name: tensor.shape for tensor in trained} != shapes:
        return None
    config = {
        "architectures": ["GPT2LMHeadModel"],
        "model_type": "gpt2",
        "vocab_size": BYTE_VALUES,
        "n_positions": model.context,
        "n_embd": model.width,
        "n_layer": model.layers,
        "n_head": model.heads,
        "activation_function": "gelu",
        "layer_norm_epsilon": 1e-5,
        "tie_word_embeddings": model.tied,
        **dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0),
        **_TOKEN_IDS,
    }
    tokenizer_config = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "model_max_length": model.context,
        "model_input_names": ["input_ids", "attention_mask"],
        **dict.fromkeys(("bos_token", "eos_token", "pad_token"), END_TOKEN),
    }
    files = {
        GENERATION_CONFIG: encode_json(_TOKEN_IDS),
        TOKENIZER_CONFIG: encode_json(tokenizer_config),
        "tokenizer.json": encode_json(_tokenizer()),
    }
    tensors: list[LazyTensor] = []
    for weight in trained:
        gpt2_name, _ = layers[weight.name]
        tensors += _convert(weight, gpt2_name)
    return ExportedModel("GPT2LMHeadModel", config, files, tensors)


def _layers(model: ModelConfig) -> Iterator[tuple[str, str, tuple[int, ...]]]:
    """Each layer's name in the run, its name in GPT-2, and the shape of its weight in the run."""
    width = model.width
    yield "tokens", "transformer.wte", (BYTE_VALUES, width)
    yield "positions", "transformer.wpe", (model.context, width)
    yield "norm", "transformer.ln_f", (width,)
    if not model.tied:
        yield "head", "lm_head", (BYTE_VALUES, width)
    for block in range(model.layers):
        for name, gpt2_name, shape in (
            ("attention_norm", "ln_1", (width,)),
            ("attention.query_key_value", "attn.c_attn", (3 * width, width)),
            ("attention.output", "attn.c_proj", (width, width)),
            ("perceptron_norm", "ln_2", (width,)),
            ("up", "mlp.c_fc", (4 * width, width)),
            ("down", "mlp.c_proj", (width, 4 * width)),
        ):
            yield f"blocks.{block}.{name}", f"transformer.h.{block}.{gpt2_name}", shape


def _convert(weight: LazyTensor, layer: str) -> list[LazyTensor]:
    """Converts a weight to the tensors of GPT-2's `layer`.

    Except in embeddings, GPT-2 stores weights transposed and has a bias, which is zero here.
    """
    if layer in _EMBEDDINGS:
        return [replace(weight, name=f"{layer}.weight")]
    outputs = weight.shape[:1]
    return [
        LazyTensor(f"{layer}.weight", weight.shape[::-1], lambda: [weight.read().T]),
        LazyTensor(f"{layer}.bias", outputs, lambda: [np.zeros(outputs, np.float32)]),
    ]


def _tokenizer() -> dict[str, object]:
    """Byte-level BPE without merges: the ids of a text are its bytes in UTF-8."""
    spare = count(BYTE_VALUES)  # ByteLevel spells invisible bytes as the characters from 256 on
    symbols = [
        character if character.isprintable() and character != " " else chr(next(spare))
        for character in map(chr, range(BYTE_VALUES))
    ]
    symbols[0] = END_TOKEN
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": False}
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    return {
        "version": "1.0",
        "added_tokens": [{"id": 0, "content": END_TOKEN, "special": True, **flags}],
        "pre_tokenizer": byte_level,
        "decoder": byte_level,
        "model": {"type": "BPE", "vocab": dict(zip(symbols, count())), "merges": []},
    }
