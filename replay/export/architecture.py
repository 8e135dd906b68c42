"""A transformers model without memory: which tensors it has, and how checkpoints name them.

transformers 5 renames and fuses tensors on loading, such as the experts of a mixture. Checkpoints
keep the original form, which transformers 4 and inference servers read.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
import transformers

from replay.errors import NotExportable
from replay.export.model import CONFIG, encode_json
from replay.export.template import Template, library_errors

Tensors = dict[str, torch.Tensor]


@dataclass(frozen=True, slots=True)
class Conversion:
    """Meta tensors as the model has them, and as a checkpoint stores the same values."""

    in_model: Tensors
    in_checkpoint: Tensors
    is_renaming: bool = False


class Architecture:
    """The model class that a config names; with `is_causal` or without a name, its causal LM.

    `tied` maps the names that a checkpoint omits to the name that it keeps.
    """

    def __init__(self, template: Template, is_causal: bool) -> None:
        self.model = _build_on_meta(template, is_causal)
        self.name = type(self.model).__name__
        self.tied: dict[str, str] = {}
        self._tensors: Tensors = {}
        state = self.model.state_dict(keep_vars=True)
        followers = getattr(self.model, "all_tied_weights_keys", ())
        kept_names: dict[int, str] = {}
        for name in sorted(state, key=lambda name: name in followers):
            kept = kept_names.setdefault(id(state[name]), name)
            if kept != name:
                self.tied[name] = kept
            elif name not in (self.model._keys_to_ignore_on_save or ()):
                self._tensors[name] = state[name]

    def to_checkpoint(self, tensors: Mapping[str, torch.Tensor]) -> Tensors:
        """Converts as `save_pretrained` does. A tensor that is only renamed keeps its identity."""
        if transformers.__version__.startswith("4."):
            return dict(tensors)
        from transformers.core_model_loading import revert_weight_conversion

        with library_errors(f"transformers cannot convert {self.name} to its checkpoint format"):
            return dict(revert_weight_conversion(self.model, dict(tensors)))

    def conversions(self) -> list[Conversion]:
        """One per tensor that is only renamed or holds experts; one for the rest of each layer."""
        whole = self.to_checkpoint(self._tensors)
        renamed = {id(tensor): name for name, tensor in whole.items()}
        conversions = []
        groups: dict[str, Tensors] = {}
        for name, tensor in self._tensors.items():
            if id(tensor) in renamed:
                conversions.append(Conversion({name: tensor}, {renamed[id(tensor)]: tensor}, True))
            else:
                layer = re.match(r".*?\.\d+\.", name)
                key = name if ".experts." in name else layer[0] if layer else ""
                groups.setdefault(key, {})[name] = tensor
        conversions += [Conversion(each, self.to_checkpoint(each)) for each in groups.values()]
        if sorted(name for each in conversions for name in each.in_checkpoint) != sorted(whole):
            raise NotExportable(
                f"checkpoints of {self.name} cannot be written layer by layer; load "
                "`replay.state_at(RUN).parameters()` into the model and call `save_pretrained`"
            )
        return conversions

    def keeps_dtype(self, name: str) -> bool:
        """Whether a tensor is a buffer, or a parameter that is float32 in a 16-bit model too."""
        patterns = getattr(self.model, "_keep_in_fp32_modules_strict", None) or ()
        is_buffer = not isinstance(self._tensors[name], torch.nn.Parameter)
        return is_buffer or any(pattern in name for pattern in patterns)


def _build_on_meta(template: Template, is_causal: bool) -> Any:
    fields = template.read_json(CONFIG)
    if fields.get("quantization_config"):
        raise NotExportable(f"{template.description} is quantized; name the original with --like")
    library: Any = transformers
    what = f"transformers {library.__version__} cannot build the model of {template.description}"
    with library_errors(what), TemporaryDirectory() as folder:
        Path(folder, CONFIG).write_bytes(encode_json(fields))
        config = library.AutoConfig.from_pretrained(folder, trust_remote_code=False)
        if is_causal or not config.architectures:
            kind = library.MODEL_FOR_CAUSAL_LM_MAPPING.get(type(config), None)
        else:
            kind = getattr(library, config.architectures[0], None)
        if kind is None:
            raise NotExportable(f"{what}: set `architectures` in {CONFIG} to one of its classes")
        with torch.device("meta"):
            return kind._from_config(config, attn_implementation="eager", dtype=torch.float32)
