"""Reads stored blobs and compares them with the manifests that the tape names them by."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np

from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.outer_steps.interface import STATE_PREFIX
from decodiloco.store.blobs import BlobStore, Part, read_small
from decodiloco.store.formats.tensors import RAW, TensorBlob, open_tensors
from replay.errors import BlobGone, Differs
from streams.manifest import SMALL_CODEC, Manifest

READ_BYTES = 8 * 1024 * 1024
COMPARE_BYTES = 1 << 18  # fits the processor's cache
CHUNK_ELEMENTS = 1 << 20


@contextmanager
def blob_errors_as_differs(
    position: int, key: str | None = None, prefix: str = ""
) -> Iterator[None]:
    """Turns an error in reading a blob into a difference at the tape position that names it.

    A missing blob raises BlobGone, and a corrupt one Differs. These carry the key, so it is taken
    out of their text.
    """
    try:
        yield
    except (BlobCorrupt, BlobMissing) as error:
        text = str(error).replace(f"blob {key}: ", "").replace(f"blob {key} ", "the blob ")
        kind = BlobGone if isinstance(error, BlobMissing) else Differs
        raise kind(prefix + text, position, key) from None


def check_tensors(
    store: BlobStore,
    key: str,
    manifest: Manifest,
    position: int,
    tensors: Sequence[LayoutTensor] | None = None,
) -> int:
    """Reads a whole blob of tensors, whose header and chunks carry digests; returns its bytes.

    With `tensors`, the blob must hold exactly these names and shapes.
    """
    _check_size(store, key, manifest, position)
    with blob_errors_as_differs(position, key):
        blob = open_tensors(store, key, manifest)
        if tensors is not None:
            check_layout(blob, tensors)
        read_whole(blob)
    return manifest.bytes


def read_whole(blob: TensorBlob) -> None:
    """Raises BlobCorrupt unless every chunk has its digest."""
    for name in blob.names:
        if blob.codec == RAW:
            blob.read_raw(name)
        else:
            for _ in blob.iter_elements(name, CHUNK_ELEMENTS):
                pass


def check_tensor_header(store: BlobStore, key: str, manifest: Manifest, position: int) -> int:
    """Checks only size and header. Returns 0: the merge that reads the blob counts its bytes."""
    _check_size(store, key, manifest, position)
    with blob_errors_as_differs(position, key):
        open_tensors(store, key, manifest)
    return 0


def check_layout(blob: TensorBlob, tensors: Sequence[LayoutTensor]) -> None:
    """Raises BlobCorrupt unless a blob holds exactly these tensors, in this order.

    Further state of the outer optimizer, whose names have STATE_PREFIX, is ignored.
    """
    layout_names = {tensor.name for tensor in tensors}
    names = (
        name for name in blob.names if name in layout_names or not name.startswith(STATE_PREFIX)
    )
    found = tuple((name, blob.shape(name)) for name in names)
    if blob.codec == RAW or found != tuple((tensor.name, tensor.shape) for tensor in tensors):
        raise BlobCorrupt(f"blob {blob.key}: it does not hold the tensors of the run's layout")


def read_small_blob(store: BlobStore, key: str, manifest: Manifest, position: int) -> bytes:
    """Reads a whole msgpack blob and checks its size and digest."""
    if manifest.codec != SMALL_CODEC:
        raise Differs(f"the manifest has codec {manifest.codec}, not {SMALL_CODEC}", position, key)
    _check_size(store, key, manifest, position)
    with blob_errors_as_differs(position, key):
        return read_small(store, key, manifest)


def check_same_bytes(
    store: BlobStore, key: str, manifest: Manifest, parts: Sequence[Part], position: int
) -> int:
    """Compares a stored blob with recomputed `parts`, byte for byte; returns its bytes."""
    _check_size(store, key, manifest, position)
    start = 0
    with blob_errors_as_differs(position, key):
        for part in _split(parts):
            offset = first_difference(store.read(key, start, start + part.nbytes), part)
            if offset is not None:
                raise Differs(f"the stored blob differs at byte {start + offset}", position, key)
            start += part.nbytes
    return manifest.bytes


def describe_blob_difference(
    store: BlobStore, key: str, manifest: Manifest, parts: Sequence[Part]
) -> str:
    """How many bytes of a stored blob differ from recomputed `parts`.

    The first of several parts is a header. It is skipped: its digests differ with any other byte.
    """
    _check_size(store, key, manifest, None)
    header_parts = 1 if len(parts) > 1 else 0
    header = parts[:header_parts]
    rest = parts[header_parts:]
    start = sum(memoryview(part).nbytes for part in header)
    size = start + sum(memoryview(part).nbytes for part in rest)
    if manifest.bytes != size:
        return f"the stored blob has {manifest.bytes:,} bytes, the recomputed one {size:,}"
    differing_bytes = 0
    first_offset = -1
    offset = start
    for part in _split(rest):
        stored = np.frombuffer(store.read(key, offset, offset + part.nbytes), np.uint8)
        differing = np.flatnonzero(stored != np.frombuffer(part, np.uint8))
        if differing.size and first_offset < 0:
            first_offset = offset + int(differing[0])
        differing_bytes += int(differing.size)
        offset += part.nbytes
    text = f"{differing_bytes:,} of {size - start:,} bytes after the stored blob's header differ"
    return text + (f", the first at byte {first_offset:,}" if differing_bytes else "")


def _check_size(store: BlobStore, key: str, manifest: Manifest, position: int | None) -> None:
    size = store.size(key)
    if size is None:
        raise BlobGone(f"the blob is not in {store.url}; restore it there", position, key)
    if size != manifest.bytes:
        raise Differs(
            f"the blob has {size} bytes; its manifest says {manifest.bytes}", position, key
        )


def _split(parts: Sequence[Part]) -> Iterator[memoryview]:
    for part in parts:
        view = memoryview(part).cast("B")
        for start in range(0, view.nbytes, READ_BYTES):
            yield view[start : start + READ_BYTES]


def first_difference(left: Part, right: Part) -> int | None:
    """Offset of the first byte that differs. NumPy compares much faster than memoryview."""
    left_bytes = np.frombuffer(left, np.uint8)
    right_bytes = np.frombuffer(right, np.uint8)
    for start in range(0, len(left_bytes), COMPARE_BYTES):
        piece = slice(start, start + COMPARE_BYTES)
        if not np.array_equal(left_bytes[piece], right_bytes[piece]):
            return start + int(np.flatnonzero(left_bytes[piece] != right_bytes[piece])[0])
    return None
