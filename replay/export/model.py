"""The contents of a Hugging Face folder, and their conversion to 16 bits."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np

from decodiloco.store.formats.bf16 import to_bf16
from replay.errors import NotExportable
from replay.state.weights_file import LazyTensor, Piece

CONFIG = "config.json"
GENERATION_CONFIG = "generation_config.json"
TOKENIZER_CONFIG = "tokenizer_config.json"


@dataclass(frozen=True, slots=True)
class ExportedModel:
    """`tensors` have their checkpoint names; `files` are all files but config and weights.

    `tied` maps each omitted name to the tensor that it shares. The tensors named in `fixed_dtype`
    are never rounded.
    """

    config: Mapping[str, Any]
    files: Mapping[str, bytes]
    tensors: Sequence[LazyTensor]
    tied: Mapping[str, str] = field(default_factory=dict)
    fixed_dtype: frozenset[str] = frozenset()

    def as_dtype(self, dtype: str) -> ExportedModel:
        """The model with its float32 weights rounded to nearest even, and a config to match."""
        tensors = [
            replace(each, dtype=dtype, pieces=partial(_rounded, each, dtype))
            if each.dtype == "float32" != dtype and each.name not in self.fixed_dtype
            else each
            for each in self.tensors
        ]
        return replace(self, config=_with_dtype(self.config, dtype), tensors=tensors)


def encode_json(fields: Mapping[str, object]) -> bytes:
    return json.dumps(fields, indent=2).encode() + b"\n"


def _with_dtype(config: Mapping[str, Any], dtype: str) -> dict[str, Any]:
    parts = {
        key: _with_dtype(value, dtype)
        for key, value in config.items()
        if isinstance(value, dict) and "model_type" in value
    }
    return {**config, **parts, "dtype": dtype, "torch_dtype": dtype}


def _rounded(tensor: LazyTensor, dtype: str) -> Iterator[Piece]:
    for piece in tensor.pieces():
        try:
            with np.errstate(over="raise"):
                rounded = to_bf16(piece.ravel()) if dtype == "bfloat16" else piece.astype(dtype)
        except FloatingPointError:
            raise NotExportable(
                f"tensor {tensor.name} has values beyond the range of {dtype}; use --dtype bfloat16"
            ) from None
        yield rounded
