"""Chooses the merge and the architecture that are written. Loads transformers only where needed.

`byte_decoder_as_gpt2` writes the built-in decoder as what it exactly is: a GPT-2 with zero biases
and the exact GELU.

`best_evaluation` finds the merge with the lowest validation loss on a tape.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from importlib.util import find_spec
from itertools import count
from pathlib import Path

import numpy as np

from decodiloco.config import ModelConfig
from decodiloco.process.progress import Notify
from decodiloco.retention.states import KeptStates, find_best
from decodiloco.training.export.model import (
    GENERATION_CONFIG,
    TOKENIZER_CONFIG,
    ExportedModel,
    LazyTensor,
    encode_json,
)
from replay.errors import BeyondHorizon, NotExportable, NotReached
from replay.state.rebuild import read_run
from replay.state.rebuilt_state import StateAt
from replay.state.weights_file import save_weights
from replay.tape.source import TapeSource
from streams.events import EvaluationReported

_INSTALL = "pip install 'decodiloco[hf]'"

BYTE_VALUES = 256
END_TOKEN = "\0"  # Evaluation tools need one, and training text never has this byte.
_TOKEN_IDS = {"bos_token_id": 0, "eos_token_id": 0, "pad_token_id": 0}
_EMBEDDINGS = ("transformer.wte", "transformer.wpe", "lm_head")


def exported_model(
    state: StateAt, like: str | None, note: Notify, merged: bool = False
) -> ExportedModel:
    """The model named `like`, the one stored with the run, or the built-in decoder.

    A run of an adapter gives that adapter, or with `merged` its base with the adapter merged in.
    """
    settings = state.opening.run.model
    if like is None and not (settings.files or state.opening.adapter or state.opening.model_config):
        if state.opening.run.is_scripted:
            return state_dict_of(state, note)
        if model := byte_decoder_as_gpt2(settings, state.lazy_parameters()):
            return model
        raise NotExportable(
            f"run {state.run} stores no model config; name its hub model or folder with --like, "
            "or the folder of its saved adapter. For a model that is not from transformers, use "
            "`replay state -o FILE`"
        )
    if not find_spec("transformers"):
        raise NotExportable(f"exporting run {state.run} needs transformers: {_INSTALL}")
    from replay.export.run_model import run_model

    return run_model(state, like, note, merged)


def save_state(state: StateAt, path: Path, like: str | None, note: Notify) -> None:
    """`replay state -o`: a checkpoint if the transformers model is known, else a state dict."""
    is_stored = bool(state.opening.run.model.files) and not state.opening.adapter
    if like is not None or (is_stored and find_spec("transformers")):
        model = exported_model(state, like, note)
        kept = {tensor.name: tensor for tensor in model.tensors}
        tied = [replace(kept[to], name=name) for name, to in model.tied.items() if to in kept]
        save_weights(path, [*model.tensors, *tied], state.origin)
        return
    state.save(path, note)
    if not (is_stored or state.opening.adapter):
        _note_untrained(state, "the file", note)
    if is_stored:
        note(f"wrote the parameters only; for checkpoint names and buffers, {_INSTALL}")
    elif any(
        each.model_name.endswith(".experts.down_proj") for each in state.opening.layout.tensors
    ):
        note("the experts are fused, as in transformers 5; for transformers 4, add --like MODEL")


def byte_decoder_as_gpt2(model: ModelConfig, trained: Sequence[LazyTensor]) -> ExportedModel | None:
    """None unless `trained` are the tensors of the decoder that `model` describes."""
    layers = {f"{ours}.weight": (theirs, shape) for ours, theirs, shape in _layers(model)}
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
    tensors = [each for weight in trained for each in _convert(weight, layers[weight.name][0])]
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
        for ours, theirs, shape in (
            ("attention_norm", "ln_1", (width,)),
            ("attention.query_key_value", "attn.c_attn", (3 * width, width)),
            ("attention.output", "attn.c_proj", (width, width)),
            ("perceptron_norm", "ln_2", (width,)),
            ("up", "mlp.c_fc", (4 * width, width)),
            ("down", "mlp.c_proj", (width, 4 * width)),
        ):
            yield f"blocks.{block}.{ours}", f"transformer.h.{block}.{theirs}", shape


def _convert(weight: LazyTensor, layer: str) -> list[LazyTensor]:
    """GPT-2 stores its linear layers transposed."""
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
        each if each.isprintable() and each != " " else chr(next(spare))
        for each in map(chr, range(BYTE_VALUES))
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


def best_evaluation(source: TapeSource, note: Notify) -> EvaluationReported:
    """The best evaluation, as `find_best` defines it.

    Raises NotReached if there is none, and BeyondHorizon if retention deleted its state.
    """
    with read_run(source) as (opening, _, envelopes):
        run, kept, evaluations = opening.run.name, KeptStates(opening.step), []
        for envelope in envelopes:
            kept.add(envelope)
            if type(envelope.event) is EvaluationReported:
                evaluations.append(envelope.event)
    best, best_kept = find_best(evaluations, kept.has)
    if best is None:
        raise NotReached(
            f"run {run} has no evaluation on its tape, so no merge is the best. Export the newest "
            f"without --best, or a kept state with --merge ({kept.describe()})"
        )
    if any(each.dataset_digest != best.dataset_digest for each in evaluations):
        note("the run was evaluated on several data sets; only losses on the last one are compared")
    if best == best_kept:
        return best
    is_score = opening.run.evaluates_reward
    sign, kind, extreme = (-1, "score", "highest") if is_score else (1, "loss", "lowest")
    advice = (
        f"The best kept one is --merge {best_kept.step}, with {kind} {sign * best_kept.loss:.4f}"
        if best_kept
        else f"No evaluated state is kept; choose one with --merge ({kept.describe()})"
    )
    raise BeyondHorizon(
        f"run {run}: merge {best.step} has the {extreme} validation {kind}, "
        f"{sign * best.loss:.4f}, but retention deleted its state. {advice}"
    )


def state_dict_of(state: StateAt, note: Notify) -> ExportedModel:
    """For a model whose class only the script has: trained tensors, and learners' statistics."""
    _note_untrained(state, "the export", note)
    tensors = [*state.lazy_parameters(), *state.lazy_statistics(note)]
    return ExportedModel(state.opening.model_name, {}, {}, tensors)


def _note_untrained(state: StateAt, what: str, note: Notify) -> None:
    """Names the tensors of the script's state dict that a run does not store."""
    if untrained := state.opening.untrained:
        note(
            f"{what} omits {len(untrained)} frozen parameters or constant buffers, such as "
            f"{untrained[0].name}; build the model as your script does, and load with strict=False"
        )
