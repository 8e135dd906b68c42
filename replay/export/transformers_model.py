"""Combines a run's weights with the config, tokenizer and untrained tensors of a template."""

from __future__ import annotations

from collections.abc import Sequence

from replay.export.architecture import Architecture
from replay.export.matching import TensorMatcher
from replay.export.model import (
    CONFIG,
    GENERATION_CONFIG,
    TOKENIZER_CONFIG,
    ExportedModel,
    encode_json,
)
from replay.export.older_readers import (
    portable_config,
    portable_tokenizer_config,
    with_declared_names,
)
from replay.export.template import Template, named_template, stored_template
from replay.progress import Notify
from replay.state.rebuild import StateAt


def transformers_model(state: StateAt, like: str | None, note: Notify) -> ExportedModel:
    """The template is the model named `like`, or else the one that is stored with the run."""
    template = stored_template(state.model_files()) if like is None else named_template(like)
    architecture = Architecture(template, is_causal=like is None)
    matcher = TensorMatcher(architecture, template, state.opening.layout, state.lazy_parameters())
    tensors = matcher.match()
    _note_copied(matcher.copied, template, note)
    config = portable_config(template.read_json(CONFIG), note)
    config = with_declared_names(config, architecture.model.config)
    config["architectures"] = [architecture.name]
    fixed_dtype = frozenset(
        name
        for each in matcher.conversions
        if any(map(architecture.keeps_dtype, each.in_model))
        for name in each.in_checkpoint
    )
    files = _other_files(template, architecture)
    return ExportedModel(config, files, tensors, architecture.tied, fixed_dtype)


def _other_files(template: Template, architecture: Architecture) -> dict[str, bytes]:
    files = {name: payload for name, payload in template.files.items() if name != CONFIG}
    if TOKENIZER_CONFIG in files:
        fields = portable_tokenizer_config(template.read_json(TOKENIZER_CONFIG))
        files[TOKENIZER_CONFIG] = encode_json(fields)
    if GENERATION_CONFIG not in files and architecture.model.can_generate():
        files[GENERATION_CONFIG] = architecture.model.generation_config.to_json_string().encode()
    return files


def _note_copied(names: Sequence[str], template: Template, note: Notify) -> None:
    if names:
        note(
            f"buffers and frozen parameters are copied from {template.description}: "
            f"{len(names)}, such as {names[0]}"
        )
    if any(name.endswith(".running_mean") for name in names):
        note(
            f"BatchNorm statistics are those of {template.description}, since a run does not merge "
            "them. Unless a learner saved that model near this step, recompute them with "
            "torch.optim.swa_utils.update_bn"
        )
