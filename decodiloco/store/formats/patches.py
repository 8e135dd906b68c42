"""Turns a version of a fragment into a later one by adding patches, as the merge has done."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from decodiloco.errors import BlobCorrupt
from decodiloco.exact import TILE_ELEMENTS
from decodiloco.store.formats.blob_builder import BlobBuilder, run_now
from decodiloco.store.formats.tensors import PreparedBlob, TensorBlob

MEMORY_BYTES_MAX = 8 * 1024 * 1024
"""A larger result is built in a file: a learner's transfer threads may each hold one."""


def apply_patches(base: TensorBlob, patches: Sequence[TensorBlob]) -> PreparedBlob:
    """((base + patch 1) + patch 2) ... in float32, one tile at a time.

    The caller compares the result's manifest with the tape. Raises BlobMissing or BlobCorrupt, and
    StoreUnreachable if TMPDIR has no room.
    """
    shapes = {name: base.shape(name) for name in base.names}
    for patch in patches:
        if {name: patch.shape(name) for name in patch.names} != shapes:
            raise BlobCorrupt(f"blob {patch.key} does not hold the tensors of {base.key}")
    builder = BlobBuilder(shapes, run_now, memory_bytes_max=MEMORY_BYTES_MAX)
    for name in shapes:
        tensor, start = builder.tensor(name), 0
        streams = [blob.iter_elements(name, TILE_ELEMENTS) for blob in (base, *patches)]
        for total, *steps in zip(*streams, strict=True):
            tile = tensor.reserve(start, start + len(total))
            with np.errstate(all="ignore"):  # a wrong patch shows in the digest
                for step in steps:
                    total = np.add(total, step, out=tile)
            if not steps:
                tile[:] = total
            tensor.finalize(start, tile)
            start += len(tile)
    return builder.build()
