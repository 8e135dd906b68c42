"""Compresses the outer step into a patch, and makes the new version the old one plus that patch.

    x  = (θ' - V) + r     the outer step from version V, plus the residual of the last patch
    V' = V + C(x)         C is encoding and decoding; learners compute the same bits
    r' = bf16(x - C(x))

All in float32 (the server's half of DoubleSqueeze, Tang et al. 2019). What a patch loses goes out
with the next one, so V stays within one quantization error of the exact outer steps.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
import numpy.typing as npt

from decodiloco.errors import BlobCorrupt
from decodiloco.exact import TILE_ELEMENTS, Floats, checksum
from decodiloco.merge.tensor_buffer import TensorSink
from decodiloco.store.byte_buffer import allocate_buffer
from decodiloco.store.formats.bf16 import from_bf16, to_bf16
from decodiloco.store.formats.blob_builder import Allocate, BlobBuilder
from decodiloco.store.formats.codecs import decode, encoded_view
from decodiloco.store.formats.tensors import PreparedBlob, TensorBlob
from streams.manifest import Manifest

RESIDUAL_CODEC = "bf16"  # loses 0.2 % of a residual, which is itself a fraction of one step

Bits = npt.NDArray[np.uint16]
PatchBlobs = tuple[BlobBuilder, BlobBuilder]  # the patch and the residual of one version


class PatchedTensor:
    """A `TensorSink` for the outer step: it is given θ', and writes V' to `version`."""

    def __init__(
        self, name: str, version: TensorSink, blobs: PatchBlobs, has_kernels: bool
    ) -> None:
        self.elements = version.elements
        self._name = name
        self._version = version
        self._blobs = blobs
        self._before: dict[int, tuple[Floats, Bits | None]] = {}  # V and r of tiles under way
        self._to_step = to_step
        self._to_version = to_version
        if has_kernels:
            from decodiloco.merge import kernels

            self._to_step = kernels.to_step
            self._to_version = kernels.to_version

    def stepping_from(
        self, parameter: Iterator[Floats], residual: Iterator[Bits] | None
    ) -> Iterator[Floats]:
        """Passes the tiles of V on to the outer step, and keeps each until its θ' is known."""
        for index, tile in enumerate(parameter):
            tile_residual = None if residual is None else next(residual)
            self._before[index * TILE_ELEMENTS] = tile, tile_residual
            yield tile

    def reserve(self, start: int, stop: int) -> Floats:
        return self._version.reserve(start, stop)

    def finalize(self, start: int, tile: Floats) -> None:
        """Turns a tile of θ' into its patch, residual and V', and stores all three.

        Threads may call this for different tiles. `tile` is overwritten.
        """
        name = self._name
        patches, residuals = self._blobs
        before, residual = self._before.pop(start)
        codec = patches.codec_of(name)
        lost = residuals.reserve(name, start, start + len(tile)).view(np.uint16)
        with np.errstate(all="ignore"):
            self._to_step(tile, before, residual)
            encoded = encoded_view(tile, codec)
            patches.write(name, start, encoded)
            is_finite = self._to_version(tile, before, decode(encoded, codec, len(tile)), lost)
        assert is_finite, "parameters are not finite after the outer step"
        if patches.checksums is not None:
            patches.checksums.append(checksum([tile]))
        self._version.finalize(start, tile)
        residuals.write(name, start, lost.data)


def to_step(tile: Floats, before: Floats, residual: Bits | None) -> None:
    """Replaces θ' by x."""
    np.subtract(tile, before, out=tile)
    if residual is not None:
        np.add(tile, from_bf16(residual), out=tile)


def to_version(tile: Floats, before: Floats, decoded: Floats, lost: Bits) -> bool:
    """Replaces x by V', and writes r' to `lost`. Returns whether V' is finite."""
    lost[...] = to_bf16(np.subtract(tile, decoded, out=tile))
    return bool(np.isfinite(np.add(before, decoded, out=tile)).all())


def apply_patches(
    base: TensorBlob,
    patches: Sequence[TensorBlob],
    expected: Manifest,
    allocate: Allocate = allocate_buffer,
) -> PreparedBlob:
    """Adds patches to a version in one pass: ((V + C(x1)) + C(x2)) ...

    Raises BlobCorrupt unless the result is `expected`.
    """
    shapes = {name: base.shape(name) for name in base.names}
    for patch in patches:
        if {name: patch.shape(name) for name in patch.names} != shapes:
            raise BlobCorrupt(f"blob {patch.key} does not hold the tensors of {base.key}")
    result = BlobBuilder(shapes, allocate=allocate)
    for name in base.names:
        tensor = result.tensor(name)
        for start in range(0, tensor.elements, TILE_ELEMENTS):
            stop = min(start + TILE_ELEMENTS, tensor.elements)
            tile = tensor.reserve(start, stop)
            tile[:] = base.read_elements(name, start, stop)
            for patch in patches:
                with np.errstate(all="ignore"):  # a wrong patch shows in the digest
                    tile += patch.read_elements(name, start, stop)
            tensor.finalize(start, tile)
    patched = result.build()
    if patched.manifest != expected:
        raise BlobCorrupt(f"the patches up to {patches[-1].key} give another digest")
    return patched
