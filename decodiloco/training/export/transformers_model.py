"""Combines a run's weights with the config, tokenizer and untrained tensors of a template.

Rewrites what transformers 5 saves so that transformers 4 reads it with the same meaning.

`TensorMatcher` finds each tensor of a checkpoint: in the run if it was trained, or else in the
template.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate
from typing import Any

import torch
from transformers import MODEL_FOR_CAUSAL_LM_MAPPING

from decodiloco.errors import NotExportable
from decodiloco.training.export.model import (
    ADAPTER_CONFIG,
    CONFIG,
    GENERATION_CONFIG,
    TOKENIZER_CONFIG,
    ExportedModel,
    LazyTensor,
    Notify,
    encode_json,
)
from decodiloco.training.export.template import (
    Architecture,
    Conversion,
    Template,
    Tensors,
    build_on_meta,
    lazy_like,
    parse_config,
)

_ADVICE = (
    "call `save_pretrained` on the model that the run trains, and name that folder with --like"
)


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


@dataclass(frozen=True, slots=True)
class Trained:
    """`tensors` has a tied tensor under each of its names; `names` are those of each tensor."""

    tensors: Sequence[LazyTensor]
    names: Sequence[Sequence[str]]


def all_tensors(model: torch.nn.Module, only_trained: bool = False) -> Trained:
    """The state dict of a live model, without a copy."""
    state = model.state_dict(keep_vars=True)
    names: dict[int, list[str]] = {}
    for name, tensor in state.items():
        if tensor.requires_grad or not only_trained:
            names.setdefault(id(tensor), []).append(name)
    kept = [name for each in names.values() for name in each]
    return Trained(
        [lazy_like(name, state[name], state[name].detach) for name in kept], [*names.values()]
    )


class TensorMatcher:
    """Accepts tensors under their model names or, as transformers 4 has them, checkpoint names.

    After `match`, `copied` are the names of the tensors that come from the template.
    """

    def __init__(
        self,
        architecture: Architecture,
        template: Template,
        trained: Trained,
    ) -> None:
        self.conversions = architecture.conversions()
        self.copied: list[str] = []
        self._architecture = architecture
        self._template = template
        self._known = {
            *architecture.tied,
            *(name for each in self.conversions for name in each.in_model | each.in_checkpoint),
        }
        prefix = wrapper_prefix([tensor.name for tensor in trained.tensors], self._known)
        self._trained = {each.name.removeprefix(prefix): each for each in trained.tensors}
        self._unused = {
            names[0]: [name.removeprefix(prefix) for name in names] for names in trained.names
        }
        self._first_names = {name: key for key, names in self._unused.items() for name in names}

    def is_untied(self) -> bool:
        """Whether the run has tensors apart that the config claims to be one."""
        first = self._first_names
        return any(first.get(a) != first.get(b) for a, b in self._architecture.tied.items())

    def match(self) -> list[LazyTensor]:
        """The checkpoint's tensors. Raises NotExportable unless they include every trained one."""
        self._refuse([key for key, names in self._unused.items() if self._known.isdisjoint(names)])
        order = {name: index for index, name in enumerate(self._trained)}  # reads each blob once
        conversions = sorted(self.conversions, key=lambda each: order.get(min(each.in_model), -1))
        tensors = [tensor for each in conversions for tensor in self._match_one(each)]
        self._refuse(list(self._unused))
        return tensors

    def _match_one(self, conversion: Conversion) -> list[LazyTensor]:
        if not self._has_model_names(conversion):
            return [self._take(*each) for each in conversion.in_checkpoint.items()]
        sources = [self._take(*each) for each in conversion.in_model.items()]
        if conversion.is_renaming:
            return [replace(sources[0], name=name) for name in conversion.in_checkpoint]
        converted: Tensors = {}

        def read(name: str) -> torch.Tensor:
            if name not in converted:
                values = {each.name: torch.from_numpy(each.read()) for each in sources}
                converted.update(self._architecture.to_checkpoint(values))
            return converted.pop(name)

        targets = conversion.in_checkpoint.items()
        return [lazy_like(name, like, partial(read, name)) for name, like in targets]

    def _has_model_names(self, conversion: Conversion) -> bool:
        if any(name in self._trained for name in conversion.in_model):
            return True
        if any(name in self._trained for name in conversion.in_checkpoint):
            return False
        if self._template.is_checkpoint:
            return not all(map(self._untrained, conversion.in_checkpoint))
        return True

    def _take(self, name: str, like: torch.Tensor) -> LazyTensor:
        source = self._template.description
        if name in self._trained:
            tensor, holder = self._trained[name], "the run"
            self._unused.pop(self._first_names[name], None)
        elif found := self._untrained(name):
            tensor, holder = found, "the weights"
            self.copied.append(name)
        else:
            raise NotExportable(
                f"{self._architecture.name} needs tensor {name}, which is neither in the run nor "
                f"in the safetensors files of {source}; {_ADVICE}"
            )
        if tensor.shape != tuple(like.shape):
            raise NotExportable(
                f"tensor {name} has shape {tensor.shape} in {holder}, but {tuple(like.shape)} by "
                f"the config of {source}; {_ADVICE}"
            )
        return replace(tensor, name=name)

    def _untrained(self, name: str) -> LazyTensor | None:
        """Checkpoints may have a tied name, no prefix, or the old names of LayerNorm."""
        tensors = self._template.tensors()
        names = [name, *(each for each, kept in self._architecture.tied.items() if kept == name)]
        names.append(name.replace("Norm.weight", "Norm.gamma").replace("Norm.bias", "Norm.beta"))
        prefix = f"{self._architecture.model.base_model_prefix}."
        names += [each.removeprefix(prefix) for each in names]
        return next((tensors[each] for each in names if each in tensors), None)

    def _refuse(self, unused: Sequence[str]) -> None:
        if not unused:
            return
        is_adapter = any("lora_" in name for name in unused)
        advice = "name the folder of the saved adapter with --like" if is_adapter else _ADVICE
        raise NotExportable(
            f"{self._architecture.name} of {self._template.description} has no place for "
            f"{len(unused)} of the run's tensors, such as {unused[0]}; {advice}"
        )


def wrapper_prefix(names: Sequence[str], known: Collection[str]) -> str:
    """The path of the model in the module that joined, such as `model.` in a LightningModule."""
    prefixes = accumulate((f"{part}." for part in names[0].split(".")), initial="")
    shared = [prefix for prefix in prefixes if all(name.startswith(prefix) for name in names)]
    return max(shared, key=lambda each: sum(name.removeprefix(each) in known for name in names))
