"""Runs to export, and tiny transformers models for them."""

from __future__ import annotations

from pathlib import Path

import torch

from decodiloco.config import RunConfig
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.open_run import store_opening
from decodiloco.protocol.state import RULES_VERSION
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.opening import run_opened_event
from streams.codec import make_envelope
from streams.envelope import genesis_digest
from tests.support.forged_tapes import write_tape
from tests.support.stepped_run import SteppedRun

TOKENS = torch.arange(1, 17).view(2, 8)
SIZES = {
    "vocab_size": 32,
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "bos_token_id": 0,
    "eos_token_id": 0,
}


def perturb(model):
    """Moves every trainable parameter away from its initial value."""
    generator = torch.Generator().manual_seed(1)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data += 0.2 * torch.randn(parameter.shape, generator=generator)
    return model.eval()


def opened_tape(folder: Path, module, is_older=False, **settings) -> Path:
    """The tape of a run whose newest parameters are those of `module`."""
    run = RunConfig.model_validate({"name": "trial", "fragments": 2, **settings})
    store = open_store((folder / "store").as_uri())
    if is_older:  # records neither an adapter nor frozen tensors
        return write_tape(folder / "run.tape", SteppedRun(run, module, store).tape)
    opening = store_opening(run, trained_tensors(module), store)
    event = run_opened_event(opening, store.url, RULES_VERSION)
    first = make_envelope(1, genesis_digest(run.name), 0, "opener", None, 0.0, event)
    return write_tape(folder / "run.tape", [first])


def saved_language_model(folder: Path, kind: str, **settings):
    """Builds a model and saves it with a tokenizer."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast

    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **SIZES | settings))
    model.save_pretrained(folder, max_shard_size="10KB")
    words = Tokenizer(models.WordLevel({f"w{each}": each for each in range(32)}, "w1"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=words, eos_token="w0", extra_special_tokens=["w31"]
    )
    tokenizer.save_pretrained(folder)
    return model
