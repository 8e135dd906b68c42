"""Makes an export stop at the tokens with which training ends an answer."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

from decodiloco.training.text.hf_source import refusing

GENERATION_CONFIG = "generation_config.json"


def with_stops(files: Mapping[str, bytes], stops: Sequence[int]) -> bytes | None:
    """The generation config with these stop tokens too; None if the model has them already."""
    with refusing(f"the model's {GENERATION_CONFIG} cannot be read", "repair or remove it"):
        if GENERATION_CONFIG in files:
            values = {**json.loads(files[GENERATION_CONFIG])}
        else:
            config = json.loads(files["config.json"])
            config = {**config, **(config.get("text_config") or {})}
            values = {
                key: config.get(key) for key in ("bos_token_id", "eos_token_id", "pad_token_id")
            }
    own = values.get("eos_token_id")
    own = own if isinstance(own, list) else [own] * (own is not None)
    if not (new := [each for each in stops if each not in own]):
        return None
    # A private key may mark the file as derived from config.json, whose values would then win.
    values = {key: value for key, value in values.items() if not key.startswith("_")}
    return json.dumps(values | {"eos_token_id": [*new, *own]}, indent=2).encode()
