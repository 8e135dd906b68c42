"""Encodings of float32 values in a blob: fp32, bf16, and block-quantized int8 and int4.

Decoding is exact, so every machine gets the same float32 values. `quantization`
describes the block format.
"""

from __future__ import annotations

import sys
from typing import Literal

import numpy as np
import numpy.typing as npt

from decodiloco.store.formats.bf16 import from_bf16, to_bf16
from decodiloco.store.formats.quantization import INT4, INT8, BlockQuantizer

Codec = Literal["fp32", "bf16", "int8", "int4"]

ELEMENT_BYTES: dict[str, int] = {"fp32": 4, "bf16": 2}
QUANTIZERS: dict[str, BlockQuantizer] = {"int8": INT8, "int4": INT4}
CODECS: tuple[str, ...] = (*ELEMENT_BYTES, *QUANTIZERS)
LOSSLESS = "fp32"

assert sys.byteorder == "little", "blobs are little-endian, and are read without a copy"


def encoded_bytes(elements: int, codec: str) -> int:
    """The encoded size of a tensor with this many elements."""
    quantizer = QUANTIZERS.get(codec)
    return quantizer.encoded_bytes(elements) if quantizer else elements * ELEMENT_BYTES[codec]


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
        case "int8" | "int4":
            return QUANTIZERS[codec].encode(flat).data
        case _:
            raise AssertionError(f"unknown codec {codec!r}; use one of {', '.join(CODECS)}")


def decode(
    payload: bytes | memoryview, codec: str, elements: int | None = None
) -> npt.NDArray[np.float32]:
    """Decode bytes into a read-only 1-D float32 array.

    int8 and int4 need `elements` and a payload that starts at a block boundary. They raise
    ValueError for blocks that `encode` cannot have produced.
    """
    match codec:
        case "fp32":
            values = np.frombuffer(payload, np.float32)
        case "bf16":
            values = from_bf16(np.frombuffer(payload, np.uint16))
        case "int8" | "int4":
            assert elements is not None, f"{codec} needs the number of elements"
            values = QUANTIZERS[codec].decode(np.frombuffer(payload, np.uint8), elements)
        case _:
            raise AssertionError(f"unknown codec {codec!r}; use one of {', '.join(CODECS)}")
    values.setflags(write=False)
    return values
