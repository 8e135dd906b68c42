"""Chooses the architecture that a run is written as. Loads transformers only where needed."""

from __future__ import annotations

from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

from decodiloco.training.export.model import (
    ExportedModel,
)
from replay.errors import NotExportable
from replay.export.byte_decoder import byte_decoder_as_gpt2
from replay.export.script_model import state_dict_of
from replay.progress import Notify
from replay.state.rebuild import StateAt
from replay.state.weights_file import save_weights

_INSTALL = "pip install 'decodiloco[hf]'"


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
    """`replay state -o`: a checkpoint if the transformers model is known, else the parameters."""
    is_stored = bool(state.opening.run.model.files) and not state.opening.adapter
    if like is not None or (is_stored and find_spec("transformers")):
        model = exported_model(state, like, note)
        kept = {tensor.name: tensor for tensor in model.tensors}
        tied = [replace(kept[to], name=name) for name, to in model.tied.items() if to in kept]
        save_weights(path, [*model.tensors, *tied], state.origin)
        return
    state.save(path)
    if is_stored:
        note(f"wrote the parameters only; for checkpoint names and buffers, {_INSTALL}")
    elif any(
        each.model_name.endswith(".experts.down_proj") for each in state.opening.layout.tensors
    ):
        note("the experts are fused, as in transformers 5; for transformers 4, add --like MODEL")
