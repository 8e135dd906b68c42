"""The model and data of the examples that share gpt2.toml. Nothing is downloaded."""

import torch
from transformers import GPT2Config, GPT2LMHeadModel

SAMPLES = 96


def build_model():
    sizes = {"n_positions": 16, "n_embd": 32, "n_layer": 1, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(vocab_size=SAMPLES, bos_token_id=0, eos_token_id=0, **sizes))
    model.loss_type = "ForCausalLM"  # or the Trainer divides the loss of 15 targets by 16
    return model


def build_dataset():
    """Sample i counts from i."""
    rows = [torch.arange(first, first + 16) % SAMPLES for first in range(SAMPLES)]
    return [{"input_ids": row, "labels": row} for row in rows]
