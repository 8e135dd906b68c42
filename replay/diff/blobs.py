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
    found: BlobComparison, named: Iterable[tuple[str, Manifest]], one: BlobStore, other: BlobStore
) -> None:
    """Compares each blob in two stores byte for byte. Skips blobs that neither has."""
    for key, manifest in named:
        sizes = one.size(key), other.size(key)
        if sizes == (None, None):
            continue
        found.blobs += 1
        if None in sizes:
            found.add(key, f"only {'B' if sizes[0] is None else 'A'} has it")
            continue
        if sizes[0] != sizes[1]:
            found.add(key, f"{sizes[0]} bytes in A, {sizes[1]} in B, {manifest.bytes} expected")
            continue
        found.bytes += manifest.bytes
        at = _first_differing_byte(one, other, key, sizes[0] or 0)
        if at is not None:
            found.add(key, _describe_copies(one, other, key, manifest, at))


def compare_merges(
    found: BlobComparison,
    pairs: Iterable[MergePair],
    one: OpenWeights,
    other: OpenWeights,
) -> None:
    """Measures the distance between differing parameters of versions that both runs created."""
    for pair in pairs:
        if pair.one is None or pair.other is None:
            continue
        manifests = pair.one.event.parameters, pair.other.event.parameters
        if manifests[0].digest == manifests[1].digest:
            continue
        found.blobs += 1
        found.bytes += manifests[0].bytes
        name = f"f{pair.fragment} v{pair.version} parameters"
        try:
            mine = one(pair.one.event)
            theirs = other(pair.other.event)
            if mine.names != theirs.names:
                found.add(name, "they hold different tensors")
                continue
            arrays = ((each, mine.read(each), theirs.read(each)) for each in mine.names)
            found.add(name, _describe_arrays(arrays))
        except (BlobMissing, BlobCorrupt) as error:
            found.add(name, str(error))


def _first_differing_byte(one: BlobStore, other: BlobStore, key: str, size: int) -> int | None:
    for start in range(0, size, READ_BYTES):
        stop = min(start + READ_BYTES, size)
        offset = first_difference(one.read(key, start, stop), other.read(key, start, stop))
        if offset is not None:
            return start + offset
    return None


def _describe_copies(
    one: BlobStore, other: BlobStore, key: str, manifest: Manifest, at: int
) -> str:
    """Where two copies of a blob first differ, and which of them matches the tape."""
    intact = _is_intact(one, key, manifest), _is_intact(other, key, manifest)
    verdict = {
        (True, False): "; only A's copy matches the tape",
        (False, True): "; only B's copy matches the tape",
        (False, False): "; neither copy matches the tape",
    }.get(intact, "")
    found = _tensor_at(one, other, key, manifest, at)
    if found is None:
        return f"byte {at} is the first that differs{verdict}"
    entry, start = found
    stop = start + entry.stop - entry.start
    arrays = [decode(store.read(key, start, stop), _CODECS[entry.dtype]) for store in (one, other)]
    return _describe_arrays([(entry.name, arrays[0], arrays[1])]) + verdict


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
    one: BlobStore, other: BlobStore, key: str, manifest: Manifest, at: int
) -> tuple[TensorEntry, int] | None:
    """The float tensor that contains a byte of a blob, and its start offset; or None."""
    for store in (one, other):
        size = LENGTH_BYTES + int.from_bytes(store.read(key, 0, LENGTH_BYTES), "little")
        if size > min(manifest.bytes, HEADER_BYTES_MAX):
            continue
        try:
            header = parse_header(bytes(store.read(key, 0, size)), key)
        except BlobCorrupt:
            continue
        for entry in header.entries:
            if entry.start <= at - size < entry.stop and entry.dtype in _CODECS:
                return entry, size + entry.start
    return None


def _describe_arrays(pairs: Iterable[tuple[str, np.ndarray, np.ndarray]]) -> str:
    """The first element that differs, and the relative norm over all tensors, in float64."""
    first, error_squares, norm_squares = "", 0.0, 0.0
    for name, mine, theirs in pairs:
        if mine.shape != theirs.shape:
            return f"{name} has shape {mine.shape} in A and {theirs.shape} in B"
        a, b = mine.reshape(-1).astype(np.float64), theirs.reshape(-1).astype(np.float64)
        differing = np.flatnonzero((a != b) & ~(np.isnan(a) & np.isnan(b)))
        if differing.size and not first:
            at = int(differing[0])
            first = f"{name}[{at}] is the first that differs, {a[at]:.8g} in A, {b[at]:.8g} in B"
        with np.errstate(all="ignore"):
            error_squares += float(np.sum((a - b) ** 2))
            norm_squares += float(np.sum(a**2))
    relative = (
        math.sqrt(error_squares / norm_squares)
        if norm_squares > 0
        else math.inf
        if error_squares
        else 0.0
    )
    return f"{first or 'same values, different bytes'}; |A - B| / |A| = {relative:.3g}"
