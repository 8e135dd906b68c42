"""Codes the outer step as a patch, and makes the new version the old one plus that patch.

    x  = (θ' - V) + r     the outer step from version V, plus the residual of the last patch
    V' = V + C(x)         C is encoding and decoding; learners compute the same bits
    r' = bf16(x - C(x))

All in float32 (the server's half of DoubleSqueeze, Tang et al. 2019). What a patch loses goes out
with the next one, so V stays within one coding error of the exact outer steps.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np

from decodiloco.exact import TILE_ELEMENTS, Floats
from decodiloco.store.formats.blob_builder import BlobBuilder, Submit, TensorWriter
from decodiloco.store.formats.codecs import decode, tensor_codec

RESIDUAL_CODEC = "bf16"  # loses 0.2 % of a residual, which is itself a fraction of one step


class PatchBlobs:
    """The patch and the residual of one version, under construction."""

    def __init__(self, shapes: Mapping[str, tuple[int, ...]], submit: Submit, codec: str) -> None:
        self.patch = BlobBuilder(shapes, submit, codec)
        self.residual = BlobBuilder(shapes, submit, RESIDUAL_CODEC)
        self.codecs = {name: tensor_codec(codec, shape) for name, shape in shapes.items()}


class PatchedTensor:
    """A `TensorSink` for the outer step: it is given θ', and writes V' to `version`."""

    def __init__(self, name: str, version: TensorWriter, blobs: PatchBlobs) -> None:
        self.elements = version.elements
        self._name = name
        self._version = version
        self._blobs = blobs
        self._before: dict[int, tuple[Floats, Floats | None]] = {}  # V and r of tiles under way

    def stepping_from(
        self, parameter: Iterator[Floats], residual: Iterator[Floats] | None
    ) -> Iterator[Floats]:
        """Passes the tiles of V on to the outer step, and keeps each until its θ' is known."""
        for index, tile in enumerate(parameter):
            self._before[index * TILE_ELEMENTS] = tile, None if residual is None else next(residual)
            yield tile

    def reserve(self, start: int, stop: int) -> Floats:
        return self._version.reserve(start, stop)

    def finalize(self, start: int, tile: Floats) -> None:
        """Threads may call this for different tiles. `tile` is overwritten."""
        name, blobs = self._name, self._blobs
        before, residual = self._before.pop(start)
        with np.errstate(all="ignore"):
            step = np.subtract(tile, before, out=tile)
            if residual is not None:
                np.add(step, residual, out=step)
            decoded = decode(blobs.patch.encode(name, start, step), blobs.codecs[name], len(step))
            blobs.residual.encode(name, start, np.subtract(step, decoded, out=step))
            np.add(before, decoded, out=tile)
        assert np.isfinite(tile).all(), "parameters are not finite after the outer step"
        self._version.finalize(start, tile)
