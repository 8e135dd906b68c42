"""What an opening records about the kind of its model, and how a learner's differs from it.

`is_pruned` tells a pruned matrix from others that hold zeros, by a sample of bounded size.
"""

from __future__ import annotations

import json
import re
from typing import Any

import numpy as np
from torch import nn

from decodiloco.exact import Floats
from decodiloco.fragments.trained_tensors import unwrapped_modules
from streams.sanitize import sanitize

NAME_LENGTH_MAX = 200
# Settings that leave the model's function as it is, or that the layout and checksums cover. Any
# other one counts, so that one of a later PEFT or transformers is not missed.
_HARMLESS = re.compile(
    r"_.*|.*(name_or_path|_version|drop|dropout|dropout_prob|dtype|_token_id)|(init|output_).*"
    r"|use_cache|revision|auto_mapping|architectures|task_type|inference_mode|fan_in_fan_out"
    r"|(target|exclude)_(modules|parameters)|layers_(to_transform|pattern)|modules_to_save"
    r"|(loftq|eva|corda|lora_ga|quantization)_config|id2label|label2id|problem_type"
)

SAMPLE_ROWS, SAMPLE_COLUMNS = 64, 1024
ELEMENTS_MIN = 256
ZEROS_SHARE_MIN = 0.1
CHANGES_MIN = 0.2  # between zero and weight along a row, relative to a random mask
TIES_PER_ZERO_MAX = 0.25


def model_name(model: nn.Module) -> str:
    """The name under which it, or a part of it, was loaded; otherwise that of its class."""
    names = (vars(each).get("name_or_path") for each in model.modules())
    name = next(filter(None, names), _class_name(_unwrapped(model)))
    return sanitize(str(name))[-NAME_LENGTH_MAX:]


def transformers_config(model: nn.Module) -> str | None:
    """The config.json that `save_pretrained` would write, if it is a model of transformers."""
    module = _unwrapped(model)
    config: Any = vars(module).get("config")
    kind = next(each for each in type(module).__mro__ if each.__name__ == _class_name(module))
    if not kind.__module__.startswith("transformers.") or config is None:
        return None
    return json.dumps(json.loads(config.to_json_string()) | {"architectures": [kind.__name__]})


def setting_difference(ours: str | None, theirs: str | None) -> str | None:
    """The first setting that two configs in JSON both have, with different meaning."""
    return _first_difference(json.loads(ours or "{}"), json.loads(theirs or "{}"))


def _first_difference(ours: dict[str, Any], theirs: dict[str, Any]) -> str | None:
    for key in sorted(key for key in ours.keys() & theirs.keys() if not _HARMLESS.fullmatch(key)):
        here, there = ours[key], theirs[key]
        if key.endswith("config") and isinstance(here, dict) and isinstance(there, dict):
            if inner := _first_difference(here, there):
                return f"{key}.{inner}"
        elif here != there and (here or there):
            return sanitize(f"{key} is {here!r:.80} here and {there!r:.80} in the run")
    return None


def _unwrapped(model: nn.Module) -> nn.Module:
    return [module for prefix, module in unwrapped_modules(model) if not prefix][-1]


def _class_name(module: nn.Module) -> str:
    """`fully_shard` gives a module a subclass of its own."""
    names = (each.__name__ for each in type(module).__mro__)
    return next(name for name in names if not name.startswith("FSDP"))


def is_pruned(array: Floats) -> bool:
    """Whether many exact zeros are scattered among weights that lie on no coarse grid."""
    if array.ndim < 2:
        return False
    first = max(0, len(array) - SAMPLE_ROWS) // 2
    rows = array[first : first + SAMPLE_ROWS]
    sample = rows.reshape(len(rows), -1)[:, :SAMPLE_COLUMNS]
    sample = sample[sample.any(axis=1)][:, sample.any(axis=0)]  # without padding
    is_zero = sample == 0
    if sample.size < ELEMENTS_MIN or (zeros := is_zero.mean()) < ZEROS_SHARE_MIN:
        return False
    # A diagonal, a band or a triangle changes at most twice in a row.
    changes = np.diff(is_zero).sum(axis=1).mean()
    if changes <= max(2, CHANGES_MIN * 2 * zeros * (1 - zeros) * sample.shape[1]):
        return False
    # On a quantizer's grid, other values repeat about as often as zero does.
    return bool(max(_ties(sample), _ties(sample.T)) < TIES_PER_ZERO_MAX * zeros)


def _ties(sample: Floats) -> float:
    """The fraction of nonzero weights that have the size of the next one."""
    sizes = np.abs(sample[sample != 0])
    return float(np.mean(sizes[1:] == sizes[:-1]))
