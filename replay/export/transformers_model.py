"""Combines a run's weights with the config, tokenizer and untrained tensors of a template."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from replay.export.architecture import Architecture
from replay.export.matching import TensorMatcher
from replay.export.model import (
    CONFIG,
    GENERATION_CONFIG,
    TOKENIZER_CONFIG,
    ExportedModel,
    encode_json,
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
            "them. Unless a learner saved that model near this merge, recompute them with "
            "torch.optim.swa_utils.update_bn"
        )


# Rewrites what transformers 5 saves so that transformers 4 reads it with the same meaning.


def portable_config(config: Mapping[str, Any], note: Notify) -> dict[str, Any]:
    """Adds the older keys for `rope_parameters`, which transformers 4 ignores without a warning."""
    fields = {
        key: portable_config(value, note) if isinstance(value, dict) else value
        for key, value in config.items()
    }
    rope = dict(fields.get("rope_parameters") or {})
    if "rope_theta" not in rope:
        if rope:
            note("transformers 4 ignores this model's rope_parameters; load it with transformers 5")
        return fields
    is_neox = fields.get("model_type") == "gpt_neox"
    fields["rotary_emb_base" if is_neox else "rope_theta"] = rope.pop("rope_theta")
    if share := rope.pop("partial_rotary_factor", None):
        fields["rotary_pct" if is_neox else "partial_rotary_factor"] = share
    if rope not in ({}, {"rope_type": "default"}):
        fields["rope_scaling"] = rope
    return fields


def with_declared_names(config: Mapping[str, Any], parsed: Any) -> dict[str, Any]:
    """Adds settings that transformers 5 saves under another name, such as `num_experts`."""
    fields = dict(config)
    for old, new in parsed.attribute_map.items():
        if new in config and old in getattr(parsed, "__dataclass_fields__", ()):
            fields.setdefault(old, config[new])
    for key in parsed.sub_configs:
        if config.get(key) and (part := getattr(parsed, key, None)):
            fields[key] = with_declared_names(config[key], part)
    return fields


def portable_tokenizer_config(config: Mapping[str, Any]) -> dict[str, Any]:
    """Uses the names that both versions know."""
    fields = dict(config)
    if fields.get("tokenizer_class") == "TokenizersBackend":
        fields["tokenizer_class"] = "PreTrainedTokenizerFast"
        fields.setdefault("model_input_names", ["input_ids", "attention_mask"])
    if isinstance(fields.get("extra_special_tokens"), list):
        fields["additional_special_tokens"] = fields.pop("extra_special_tokens")
    return fields
