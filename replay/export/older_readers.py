"""Rewrites what transformers 5 saves so that transformers 4 reads it with the same meaning."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from replay.progress import Notify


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
