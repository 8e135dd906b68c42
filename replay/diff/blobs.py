"""Compares blobs: two copies of one blob, or two runs' results for one fragment version.

A blob that fails its digest is still compared, to show where it differs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

import numpy as np

from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.store.blobs import BlobStore, read_small
from decodiloco.store.formats.codecs import decode
from decodiloco.store.formats.header import LENGTH_BYTES, TensorEntry, parse_header
from decodiloco.store.formats.tensors import TensorBlob, open_tensors
from replay.diff.merges import MergePair
from replay.state.blob_checks import READ_BYTES, first_difference, read_whole
from streams.events import FragmentMerged
from streams.manifest import SMALL_CODEC, Manifest

HEADER_BYTES_MAX = 64 * 1024 * 1024
DIFFERENCES_MAX = 5

OpenWeights = Callable[[FragmentMerged], TensorBlob]

_CODECS = {"F32": "fp32", "BF16": "bf16"}


@dataclass(slots=True)
class BlobComparison:
    """Counts of compared and differing blobs, and the first DIFFERENCES_MAX differences."""

    blobs: int = 0
    bytes: int = 0
    count: int = 0
    differences: list[tuple[str, str]] = field(default_factory=list)  # key or merge name, and how

    def add(self, key: str, what: str) -> None:
        self.count += 1
        if len(self.differences) < DIFFERENCES_MAX:
            self.differences.append((key, what))


def compare_copies(
    found: BlobComparison,
    named: Iterable[tuple[str, Manifest]],
    store_a: BlobStore,
    store_b: BlobStore,
) -> None:
    """Compares each blob in two stores byte for byte. Skips blobs that neither has."""
    for key, manifest in named:
        size_a = store_a.size(key)
        size_b = store_b.size(key)
        if size_a is None and size_b is None:
            continue
        found.blobs += 1
        if size_a is None or size_b is None:
            found.add(key, f"only {'B' if size_a is None else 'A'} has it")
            continue
        if size_a != size_b:
            found.add(key, f"{size_a} bytes in A, {size_b} in B, {manifest.bytes} expected")
            continue
        found.bytes += manifest.bytes
        offset = _first_differing_byte(store_a, store_b, key, size_a)
        if offset is not None:
            found.add(key, _describe_copies(store_a, store_b, key, manifest, offset))


def compare_merges(
    found: BlobComparison,
    pairs: Iterable[MergePair],
    open_a: OpenWeights,
    open_b: OpenWeights,
) -> None:
    """Describes in `found` how far apart the weights are, for each pair of differing merges."""
    for pair in pairs:
        if pair.one is None or pair.other is None:
            continue
        manifest_a = pair.one.event.parameters
        manifest_b = pair.other.event.parameters
        if manifest_a.digest == manifest_b.digest:
            continue
        found.blobs += 1
        found.bytes += manifest_a.bytes
        name = f"f{pair.fragment} v{pair.version} parameters"
        try:
            blob_a = open_a(pair.one.event)
            blob_b = open_b(pair.other.event)
            if blob_a.names != blob_b.names:
                found.add(name, "they hold different tensors")
                continue
            arrays = ((tensor, blob_a.read(tensor), blob_b.read(tensor)) for tensor in blob_a.names)
            found.add(name, _describe_arrays(arrays))
        except (BlobMissing, BlobCorrupt) as error:
            found.add(name, str(error))


def _first_differing_byte(
    store_a: BlobStore, store_b: BlobStore, key: str, size: int
) -> int | None:
    """The offset of the first byte in which two stores' copies of a blob differ, or None."""
    for start in range(0, size, READ_BYTES):
        stop = min(start + READ_BYTES, size)
        offset = first_difference(store_a.read(key, start, stop), store_b.read(key, start, stop))
        if offset is not None:
            return start + offset
    return None


def _describe_copies(
    store_a: BlobStore, store_b: BlobStore, key: str, manifest: Manifest, offset: int
) -> str:
    """Where two copies of a blob first differ, and which of them matches the tape."""
    intact = _is_intact(store_a, key, manifest), _is_intact(store_b, key, manifest)
    verdict = {
        (True, False): "; only A's copy matches the tape",
        (False, True): "; only B's copy matches the tape",
        (False, False): "; neither copy matches the tape",
    }.get(intact, "")
    found = _tensor_at(store_a, store_b, key, manifest, offset)
    if found is None:
        return f"byte {offset} is the first that differs{verdict}"
    entry, start = found
    stop = start + entry.stop - entry.start
    array_a = decode(store_a.read(key, start, stop), _CODECS[entry.dtype])
    array_b = decode(store_b.read(key, start, stop), _CODECS[entry.dtype])
    return _describe_arrays([(entry.name, array_a, array_b)]) + verdict


def _is_intact(store: BlobStore, key: str, manifest: Manifest) -> bool:
    """Whether the whole blob matches its manifest."""
    try:
        if manifest.codec == SMALL_CODEC:
            read_small(store, key, manifest)
        else:
            read_whole(open_tensors(store, key, manifest))
    except BlobMissing, BlobCorrupt:
        return False
    return True


def _tensor_at(
    store_a: BlobStore, store_b: BlobStore, key: str, manifest: Manifest, offset: int
) -> tuple[TensorEntry, int] | None:
    """Finds the float tensor that contains byte `offset` of a blob, and where that starts.

    It takes the blob's header from whichever store has a readable one. None if there is no such
    tensor.
    """
    for store in (store_a, store_b):
        header_bytes = LENGTH_BYTES + int.from_bytes(store.read(key, 0, LENGTH_BYTES), "little")
        if header_bytes > min(manifest.bytes, HEADER_BYTES_MAX):
            continue
        try:
            header = parse_header(bytes(store.read(key, 0, header_bytes)), key)
        except BlobCorrupt:
            continue
        for entry in header.entries:
            if entry.start <= offset - header_bytes < entry.stop and entry.dtype in _CODECS:
                return entry, header_bytes + entry.start
    return None


def _describe_arrays(pairs: Iterable[tuple[str, np.ndarray, np.ndarray]]) -> str:
    """Describes how two sets of named tensors differ: the first element, and the relative norm."""
    first = ""
    error_squares = 0.0
    norm_squares = 0.0
    for name, array_a, array_b in pairs:
        if array_a.shape != array_b.shape:
            return f"{name} has shape {array_a.shape} in A and {array_b.shape} in B"
        a = array_a.reshape(-1).astype(np.float64)
        b = array_b.reshape(-1).astype(np.float64)
        differing = np.flatnonzero((a != b) & ~(np.isnan(a) & np.isnan(b)))
        if differing.size and not first:
            index = int(differing[0])
            values = f"{a[index]:.8g} in A, {b[index]:.8g} in B"
            first = f"{name}[{index}] is the first that differs, {values}"
        with np.errstate(all="ignore"):
            error_squares += float(np.sum((a - b) ** 2))
            norm_squares += float(np.sum(a**2))
    if norm_squares > 0:
        relative = math.sqrt(error_squares / norm_squares)
    else:
        relative = math.inf if error_squares else 0.0
    return f"{first or 'same values, different bytes'}; |A - B| / |A| = {relative:.3g}"
