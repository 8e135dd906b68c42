"""What an opening records about the kind of its model."""

from __future__ import annotations

import json
from typing import Any

from torch import nn

from decodiloco.fragments.trained_tensors import unwrapped_modules
from streams.sanitize import sanitize

NAME_LENGTH_MAX = 200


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


def _unwrapped(model: nn.Module) -> nn.Module:
    return [module for prefix, module in unwrapped_modules(model) if not prefix][-1]


def _class_name(module: nn.Module) -> str:
    """`fully_shard` gives a module a subclass of its own."""
    names = (each.__name__ for each in type(module).__mro__)
    return next(name for name in names if not name.startswith("FSDP"))
