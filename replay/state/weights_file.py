"""Writes safetensors files piece by piece. The library's writer needs all tensors in memory."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from replay.tape.output_file import output_file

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


def write_weights(
    path: Path,
    tensors: Sequence[LazyTensor],
    origin: Mapping[str, object],
    on_tensor: Callable[[], None] = lambda: None,
) -> None:
    """Writes one file, with `origin` in its metadata. Raises OSError."""
    tensors = sorted(tensors, key=lambda tensor: -DTYPES[tensor.dtype][1])  # keeps each aligned
    with path.open("wb") as file:
        file.write(_header(tensors, origin))
        for tensor in tensors:
            written = sum(file.write(piece.ravel().data) for piece in tensor.pieces())
            assert written == tensor.size_bytes, tensor.name
            on_tensor()
        file.flush()
        os.fsync(file.fileno())


def save_weights(path: Path, tensors: Sequence[LazyTensor], origin: Mapping[str, object]) -> None:
    """Creates or replaces a file atomically, and creates its folder. Raises Unwritable."""
    with output_file(path, "model file") as temporary:
        write_weights(temporary, tensors, origin)


def _header(tensors: Sequence[LazyTensor], origin: Mapping[str, object]) -> bytes:
    metadata = {"format": "pt", "decodiloco": json.dumps(origin)}  # transformers 4 needs `format`
    entries: dict[str, object] = {"__metadata__": metadata}
    start = 0
    for tensor in tensors:
        assert tensor.name not in entries, tensor.name
        entries[tensor.name] = {
            "dtype": DTYPES[tensor.dtype][0],
            "shape": tensor.shape,
            "data_offsets": (start, start + tensor.size_bytes),
        }
        start += tensor.size_bytes
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text
