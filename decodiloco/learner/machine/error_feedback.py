"""The residuals of error feedback: a delta's coding error is added to a later delta.

Residuals are encoded (`residual_codec`) to keep memory and checkpoints small.
`decodiloco.learner.machine.residuals` decides which residual is added to which delta.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from decodiloco.errors import BlobCorrupt
from decodiloco.fragments.layout import Layout
from decodiloco.learner.machine.state import Residual
from decodiloco.store.formats.codecs import decode, encoded_bytes, encoded_view, tensor_codec
from decodiloco.store.formats.quantization import Floats, pad_to_blocks
from decodiloco.store.formats.rotated import BLOCK, SIGNS

CodedResidual = Mapping[str, bytes | memoryview]  # the coded elements of each tensor

RESIDUAL_PREFIX = "residual/"  # of the arrays that hold residuals in a checkpoint


def residual_codec(codec: str) -> str:
    """The codec that holds the residual of a tensor in `codec`; q2 would lose a third of it."""
    return "q4" if codec == "q2" else codec


def encode_residual(error: Floats, codec: str) -> memoryview:
    """Encodes what `codec` lost of some elements that start at a block."""
    return encoded_view(_flip_signs(error, codec), residual_codec(codec))


def decode_residual(payload: bytes | memoryview, codec: str, elements: int) -> Floats:
    """The inverse of `encode_residual`."""
    return _flip_signs(decode(payload, residual_codec(codec), elements), codec)


def _flip_signs(values: Floats, codec: str) -> Floats:
    """Changes the rotation. Under their own, errors have heavy tails, which q4 would cut off."""
    if residual_codec(codec) != "q4":
        return values
    rows = pad_to_blocks(values, BLOCK)
    return np.multiply(rows, SIGNS.astype(np.float32)).reshape(-1)[: values.size]


class ResidualStore:
    """Residuals of one incarnation, by the fragment and the learner step of their offers."""

    def __init__(self) -> None:
        self._residuals: dict[tuple[int, int], CodedResidual] = {}

    def put(self, fragment: int, learner_step: int, residual: CodedResidual) -> None:
        """Stores the residual of an offer."""
        self._residuals[fragment, learner_step] = residual

    def get(self, residuals: Sequence[Residual]) -> tuple[CodedResidual, ...]:
        """The encoded tensors of these residuals, in the same order."""
        return tuple(self._residuals[entry.fragment, entry.learner_step] for entry in residuals)

    def retain(self, steps: Sequence[Collection[int]]) -> None:
        """Drops every residual whose step is not in `steps[fragment]`."""
        self._residuals = {
            (fragment, step): residual
            for (fragment, step), residual in self._residuals.items()
            if step in steps[fragment]
        }


def residuals_to_arrays(held: Mapping[int, CodedResidual]) -> dict[str, npt.NDArray[np.uint8]]:
    """Residuals, by the positions of their offers, as arrays of a checkpoint."""
    return {
        f"{RESIDUAL_PREFIX}{position}/{name}": np.frombuffer(payload, np.uint8)
        for position, residual in held.items()
        for name, payload in residual.items()
    }


def residuals_from_arrays(
    arrays: Mapping[str, npt.NDArray[Any]], wanted: Sequence[Residual], layout: Layout, codec: str
) -> dict[int, CodedResidual]:
    """The wanted residuals in a checkpoint's arrays, by position.

    Raises BlobCorrupt if one is missing or invalid; its text is recorded in `LearnerJoined`.
    """
    found: dict[int, CodedResidual] = {}
    for entry in wanted:
        residual = {}
        for tensor in layout.tensors_of(entry.fragment):
            array_name = f"{RESIDUAL_PREFIX}{entry.position}/{tensor.name}"
            payload = (
                arrays[array_name].reshape(-1).view(np.uint8).data if array_name in arrays else b""
            )
            if not _is_valid(
                payload, residual_codec(tensor_codec(codec, tensor.shape)), tensor.elements
            ):
                raise BlobCorrupt(f"a checkpoint without a sound {array_name}")
            residual[tensor.name] = payload
        found[entry.position] = residual
    return found


def _is_valid(payload: bytes | memoryview, codec: str, elements: int) -> bool:
    if len(payload) != encoded_bytes(elements, codec):
        return False
    try:
        return bool(np.isfinite(decode(payload, codec, elements)).all())
    except ValueError:
        return False
