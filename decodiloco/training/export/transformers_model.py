"""Combines a run's weights with the config, tokenizer and untrained tensors of a template.

Rewrites what transformers 5 saves so that transformers 4 reads it with the same meaning.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from transformers import MODEL_FOR_CAUSAL_LM_MAPPING

from decodiloco.errors import NotExportable
from decodiloco.training.export.architecture import Architecture, build_on_meta, parse_config
from decodiloco.training.export.matching import TensorMatcher, Trained
from decodiloco.training.export.model import (
    ADAPTER_CONFIG,
    CONFIG,
    GENERATION_CONFIG,
    TOKENIZER_CONFIG,
    ExportedModel,
    Notify,
    encode_json,
)
from decodiloco.training.export.template import Template


def transformers_model(
    template: Template, trained: Trained, auto_classes: Sequence[str | None], note: Notify
) -> ExportedModel:
    """The model as the first of `auto_classes` that fits; None is the class that the config names.

    Raises NotExportable, with the reason of the first, if none does.
    """
    try:
        return _as_class(template, trained, auto_classes[0], note)
    except NotExportable:
        if auto_classes[1:]:
            with suppress(NotExportable):
                return transformers_model(template, trained, auto_classes[1:], note)
        raise


def _as_class(
    template: Template, trained: Trained, auto_class: str | None, note: Notify
) -> ExportedModel:
    architecture = Architecture(build_on_meta(template, auto_class))
    matcher = TensorMatcher(architecture, template, trained)
    if is_untied := matcher.is_untied():
        template = template.with_config(untied_config(template.read_json(CONFIG)))
        architecture = Architecture(build_on_meta(template, auto_class))
        matcher = TensorMatcher(architecture, template, trained)
    tensors = matcher.match()
    if is_untied:
        note("the head differs from the embedding, so the config gets tie_word_embeddings = false")
    _note_copied(matcher.copied, template, note)
    config, parsed = template.read_json(CONFIG), architecture.model.config
    if type(parsed) is not type(parse_config(template)):
        note(
            f"{architecture.name} is the language model of {template.description}; its other "
            "parts, such as a vision encoder, are neither trained nor exported"
        )
        if type(parsed) in MODEL_FOR_CAUSAL_LM_MAPPING:  # otherwise only the nested config loads
            config = json.loads(parsed.to_json_string())
    config = with_declared_names(portable_config(config, note), parsed)
    config["architectures"] = [architecture.name]
    fixed_dtype = frozenset(
        name
        for each in matcher.conversions
        if any(map(architecture.keeps_dtype, each.in_model))
        for name in each.in_checkpoint
    )
    files = serving_files(template)
    if GENERATION_CONFIG not in files and architecture.model.can_generate():
        files[GENERATION_CONFIG] = architecture.model.generation_config.to_json_string().encode()
    return ExportedModel(architecture.name, config, files, tensors, architecture.tied, fixed_dtype)


def serving_files(template: Template) -> dict[str, bytes]:
    """The template's files but for its config: tokenizer, chat templates, processors."""
    configs = (CONFIG, ADAPTER_CONFIG)
    files = {name: payload for name, payload in template.files.items() if name not in configs}
    if TOKENIZER_CONFIG in files:
        fields = portable_tokenizer_config(template.read_json(TOKENIZER_CONFIG))
        files[TOKENIZER_CONFIG] = encode_json(fields)
    return files


def untied_config(config: Mapping[str, Any]) -> dict[str, Any]:
    """A config.json whose head is a tensor of its own."""
    parts = {
        key: untied_config(config[key]) for key in ("text_config", "decoder") if config.get(key)
    }
    return {**config, **parts, "tie_word_embeddings": False}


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
