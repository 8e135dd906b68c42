"""Writes safetensors files piece by piece. The library's writer needs all tensors in memory."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from decodiloco.training.export.model import DTYPES, LazyTensor
from replay.tape.output_file import output_file


def write_weights(
    path: Path,
    tensors: Sequence[LazyTensor],
    origin: Mapping[str, object],
    on_tensor: Callable[[], None] = lambda: None,
) -> None:
    """Writes a safetensors file piece by piece, with `origin` in its metadata. Raises OSError."""
    # The widest elements come first, which keeps every tensor aligned.
    tensors = sorted(tensors, key=_element_bytes, reverse=True)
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


def _element_bytes(tensor: LazyTensor) -> int:
    _, size_bytes = DTYPES[tensor.dtype]
    return size_bytes


def _header(tensors: Sequence[LazyTensor], origin: Mapping[str, object]) -> bytes:
    """The safetensors header: its length, then JSON with each tensor's type, shape and range."""
    metadata = {"format": "pt", "decodiloco": json.dumps(origin)}  # transformers 4 needs `format`
    entries: dict[str, object] = {"__metadata__": metadata}
    start = 0
    for tensor in tensors:
        assert tensor.name not in entries, tensor.name
        stored_dtype, _ = DTYPES[tensor.dtype]
        entries[tensor.name] = {
            "dtype": stored_dtype,
            "shape": tensor.shape,
            "data_offsets": (start, start + tensor.size_bytes),
        }
        start += tensor.size_bytes
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text
