"""One digest of a whole model in the dtypes of its learners' live tensors.

Casts round half to even, like torch's `.to()`, which is not used here.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from decodiloco.fragments.layout import Dtype, Layout
from decodiloco.store.formats.bf16 import to_bf16
from streams.codec import pack


def model_digest(layout: Layout, tensors: Iterable[tuple[str, npt.NDArray[np.float32]]]) -> bytes:
    """The digest of a model; equal digests mean equal live tensors, bit for bit.

    The digest is the blake3 over the tensors sorted by name, each as canonical msgpack of (name,
    dtype, shape, blake3 of its little-endian elements cast to `dtype`). `tensors` yields each of
    the model's tensors once, as float32, in any order; only one has to be in memory. A split one
    may come as its pieces, in the order of their fragments; the digest is the same.
    """
    known = {tensor.name: tensor for tensor in (*layout.tensors, *layout.model_tensors)}
    elements = {tensor.name: blake3() for tensor in layout.model_tensors}
    counts = dict.fromkeys(elements, 0)
    for name, array in tensors:
        tensor = known[name]
        assert array.dtype == np.float32 and array.shape == tensor.shape, name
        before = tensor.first_row * math.prod(tensor.shape[1:])
        assert counts[tensor.model_name] == before, f"duplicate tensor {name}, or out of order"
        elements[tensor.model_name].update(live_bytes(array, tensor.dtype))
        counts[tensor.model_name] += tensor.elements
    hasher = blake3()
    for tensor in layout.model_tensors:
        assert counts[tensor.name] == tensor.elements, "a tensor of the layout is missing"
        digest = elements[tensor.name].digest()
        hasher.update(pack([tensor.name, tensor.dtype, tensor.shape, digest]))
    return hasher.digest()


def live_bytes(array: npt.NDArray[np.float32], dtype: Dtype) -> memoryview:
    """The bytes of a live tensor of this dtype with the array's elements."""
    flat = np.ascontiguousarray(array).reshape(-1)
    live: npt.NDArray[Any]
    match dtype:
        case "float32":
            live = flat
        case "bfloat16":
            live = to_bf16(flat)
        case "float16":
            with np.errstate(over="ignore"):  # above 65504 it becomes infinite, as in torch
                live = flat.astype(np.float16)
    return live.view(np.uint8).data
