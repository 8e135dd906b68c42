"""The contents of a Hugging Face folder, and their conversion to 16 bits. Needs no torch."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from decodiloco.errors import NotExportable
from decodiloco.store.formats.bf16 import to_bf16

CONFIG = "config.json"
GENERATION_CONFIG = "generation_config.json"
TOKENIZER_CONFIG = "tokenizer_config.json"
WEIGHTS = "model.safetensors"
WEIGHTS_INDEX = "model.safetensors.index.json"
ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"

Notify = Callable[[str], None]
Piece = npt.NDArray[Any]

# By torch's name: the name in a safetensors header, and the bytes per element.
DTYPES = {
    "float64": ("F64", 8),
    "float32": ("F32", 4),
    "float16": ("F16", 2),
    "bfloat16": ("BF16", 2),
    "int64": ("I64", 8),
    "int32": ("I32", 4),
    "int16": ("I16", 2),
    "int8": ("I8", 1),
    "uint8": ("U8", 1),
    "bool": ("BOOL", 1),
}


@dataclass(frozen=True, slots=True)
class LazyTensor:
    """A tensor that is read on demand: `pieces` yields its elements in row-major order."""

    name: str
    shape: tuple[int, ...]
    pieces: Callable[[], Iterable[Piece]]
    dtype: str = "float32"

    @property
    def size_bytes(self) -> int:
        return math.prod(self.shape) * DTYPES[self.dtype][1]

    def read(self) -> Piece:
        """The whole tensor, as a new array."""
        return np.concatenate([piece.ravel() for piece in self.pieces()]).reshape(self.shape)


@dataclass(frozen=True, slots=True)
class ExportedModel:
    """`tensors` have their checkpoint names; `files` are all files but config and weights.

    `tied` maps each omitted name to the tensor that it shares. The tensors named in `fixed_dtype`
    are never rounded. With `is_adapter`, the config and the tensors are those of PEFT. A plain
    state dict has an empty config.
    """

    architecture: str
    config: Mapping[str, Any]
    files: Mapping[str, bytes]
    tensors: Sequence[LazyTensor]
    tied: Mapping[str, str] = field(default_factory=dict)
    fixed_dtype: frozenset[str] = frozenset()
    is_adapter: bool = False

    def as_dtype(self, dtype: str) -> ExportedModel:
        """The model with its float32 weights rounded to nearest even, and a config to match."""
        tensors = [
            replace(each, dtype=dtype, pieces=partial(_rounded, each, dtype))
            if each.dtype == "float32" != dtype and each.name not in self.fixed_dtype
            else each
            for each in self.tensors
        ]
        config = (
            self.config if self.is_adapter or not self.config else _with_dtype(self.config, dtype)
        )
        return replace(self, config=config, tensors=tensors)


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
