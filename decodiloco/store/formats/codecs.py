"""Encodings of float32 values in a blob: fp32, bf16, and block-quantized int8, int4, q4, q2.

Decoding is exact, so every machine gets the same float32 values. `quantization` and `rotated`
describe the block formats.
"""

from __future__ import annotations

import math
import sys
from functools import lru_cache
from typing import Literal

import numpy as np
import numpy.typing as npt

from decodiloco.store.formats.bf16 import from_bf16, to_bf16
from decodiloco.store.formats.quantization import INT4, INT8, BlockQuantizer
from decodiloco.store.formats.rotated import Q2, Q4, RotatedQuantizer

Codec = Literal["fp32", "bf16", "int8", "int4", "q4", "q2"]

ELEMENT_BYTES: dict[str, int] = {"fp32": 4, "bf16": 2}
QUANTIZERS: dict[str, BlockQuantizer | RotatedQuantizer] = {
    "int8": INT8,
    "int4": INT4,
    "q4": Q4,
    "q2": Q2,
}
CODECS: tuple[str, ...] = (*ELEMENT_BYTES, *QUANTIZERS)
LOSSLESS = "fp32"
SHAPES_CACHED_MAX = 1024  # every event and tile asks for sizes, and a model has few shapes

# Part of the formats q4 and q2: such tensors are stored in bf16.
SMALL_VECTOR_ELEMENTS_MAX = 4096  # norms and biases: few bytes, and each element counts
SMALL_TENSOR_ELEMENTS_MAX = 255  # less than a block

assert sys.byteorder == "little", "blobs are little-endian, and are read without a copy"


@lru_cache(SHAPES_CACHED_MAX)
def tensor_codec(codec: str, shape: tuple[int, ...]) -> str:
    """The codec of one tensor in a blob of `codec`: q4 and q2 keep small ones in bf16."""
    if codec not in ("q4", "q2"):
        return codec
    small_max = SMALL_VECTOR_ELEMENTS_MAX if len(shape) == 1 else SMALL_TENSOR_ELEMENTS_MAX
    return "bf16" if math.prod(shape) <= small_max else codec


@lru_cache(SHAPES_CACHED_MAX)
def tensor_bytes(codec: str, shape: tuple[int, ...]) -> int:
    """The stored size of one tensor in a blob of `codec`."""
    return encoded_bytes(math.prod(shape), tensor_codec(codec, shape))


@lru_cache(SHAPES_CACHED_MAX)
def encoded_bytes(elements: int, codec: str) -> int:
    """The encoded size of this many elements; for a tensor of a blob see `tensor_bytes`."""
    quantizer = QUANTIZERS.get(codec)
    return quantizer.encoded_bytes(elements) if quantizer else elements * ELEMENT_BYTES[codec]


def byte_range(elements: range, codec: str) -> slice:
    """Where these elements are in an encoded tensor. They must start at a block boundary."""
    return slice(encoded_bytes(elements.start, codec), encoded_bytes(elements.stop, codec))


def encode(array: npt.NDArray[np.float32], codec: str) -> bytes:
    """Encode the elements in C order, little-endian. Lossy codecs round half to even."""
    return bytes(encoded_view(array, codec))


def encoded_view(array: npt.NDArray[np.float32], codec: str) -> memoryview:
    """Like `encode`, but shares the memory of a contiguous array if the codec is fp32."""
    assert array.dtype == np.float32, array.dtype
    flat = np.ascontiguousarray(array).reshape(-1)
    match codec:
        case "fp32":
            return flat.view(np.uint8).data
        case "bf16":
            return to_bf16(flat).view(np.uint8).data
        case "int8" | "int4" | "q4" | "q2":
            return QUANTIZERS[codec].encode(flat).data
        case _:
            raise AssertionError(f"unknown codec {codec!r}; use one of {', '.join(CODECS)}")


def decode(
    payload: bytes | memoryview, codec: str, elements: int | None = None
) -> npt.NDArray[np.float32]:
    """Decode bytes into a read-only 1-D float32 array.

    Quantized codecs need `elements` and a payload that starts at a block boundary. They raise
    ValueError for blocks that `encode` cannot have produced.
    """
    match codec:
        case "fp32":
            values = np.frombuffer(payload, np.float32)
        case "bf16":
            values = from_bf16(np.frombuffer(payload, np.uint16))
        case "int8" | "int4" | "q4" | "q2":
            assert elements is not None, f"{codec} needs the number of elements"
            values = QUANTIZERS[codec].decode(np.frombuffer(payload, np.uint8), elements)
        case _:
            raise AssertionError(f"unknown codec {codec!r}; use one of {', '.join(CODECS)}")
    values.setflags(write=False)
    return values
