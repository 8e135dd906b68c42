"""Writes what merges make to the store: patch and report at once, a whole version on request.

Both are idempotent: every call, on any machine, stores the same bytes under the same keys.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack

from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.merge.fragment import (
    MERGE_FETCH_PAUSE_SECONDS,
    MERGE_FETCH_PAUSE_SECONDS_MAX,
    merge_fragment,
)
from decodiloco.merge.order import (
    AbandonedMerge,
    MergedFragment,
    MergeOrder,
    StoredMerge,
    VersionName,
)
from decodiloco.merge.version_cache import HeldBlobs, HeldVersion
from decodiloco.merge.versions import VersionReader, read_through
from decodiloco.rules_versions import rules_of
from decodiloco.store.backends.local import LocalStore, StagedFile
from decodiloco.store.blobs import BlobReader, BlobStore, LazyParts, Part, put_all, read_small
from decodiloco.store.byte_buffer import ByteBuffer, allocate_buffer
from decodiloco.store.keys import prefixes_of
from streams.manifest import SMALL_CODEC, Manifest
from streams.times import doubling_pauses

# If the store is a folder, a larger blob is built right there, which saves memory and a copy.
STAGED_BYTES_MIN = 8 * 1024 * 1024


def merge_and_store(
    order: MergeOrder,
    store: BlobStore,
    threads: int = 1,
    sleep: Callable[[float], None] = time.sleep,
    versions: VersionReader | None = None,
) -> StoredMerge | AbandonedMerge:
    """Merges a fragment, stores `order.stored_names`, and leaves the new version in `versions`.

    Raises what `merge_fragment` and the reader raise.
    """
    versions = versions or VersionReader(store, threads=threads)
    cache = versions.cache
    base = open_base(order, versions, sleep)
    with ExitStack() as staged:

        def allocate(name: str, nbytes: int) -> ByteBuffer:
            """A buffer for a blob of the new version: in the cache, in memory or in the store."""
            if name not in order.stored_names:
                return cache.allocate(order.base, nbytes)
            if not isinstance(store, LocalStore) or nbytes <= STAGED_BYTES_MIN:
                return allocate_buffer(nbytes)
            kind = "global" if name in ("parameters", "patch") else "outer"
            key = f"{prefixes_of(order.run)[kind]}f{order.fragment}/{order.version}"
            file = StagedFile(store, key, nbytes)
            staged.callback(file.release)
            return file

        result = merge_fragment(order, base, order.useful_threads(threads), sleep, allocate)
        if not isinstance(result, MergedFragment):
            return result
        stored = result.blobs(order, order.stored_names)
        put_all(store, stored)
    held = dict(result.next_inputs(order))
    has_memory = cache.reserve_memory(order.base)
    for key, parts in stored:
        # What the store has is not worth a file of this process.
        if isinstance(parts, LazyParts) or not has_memory:
            held.pop(key, None)
    cache.keep(HeldVersion(result.name(order), HeldBlobs(store, held.items())))
    return result.to_stored()


def open_base(
    order: MergeOrder, versions: VersionReader, sleep: Callable[[float], None]
) -> BlobReader:
    """A reader for the version that a merge starts from, which is rebuilt if need be.

    It waits up to `fetch_seconds_max` for blobs that the store does not show yet.
    """
    if not rules_of(order.rules).rebuilds_versions:
        return versions.held(order.base) or versions.store
    left_seconds = order.settings.fetch_seconds_max
    pauses = doubling_pauses(MERGE_FETCH_PAUSE_SECONDS, MERGE_FETCH_PAUSE_SECONDS_MAX)
    while left_seconds > 0:
        try:
            return versions.whole(order.base)
        except BlobMissing:
            pause_seconds = min(next(pauses), left_seconds)
        sleep(pause_seconds)
        left_seconds -= pause_seconds
    return versions.whole(order.base)


def store_version(version: VersionName, versions: VersionReader) -> None:
    """Makes weights, momentum and residual durable; one at a time, to leave room for merges."""
    held = versions.whole(version).parts
    for key, _ in version.state_blobs:
        if key in held:  # otherwise it was read from the store
            versions.store.put(key, held[key])


def repair_version(version: VersionName, versions: VersionReader) -> list[str]:
    """Reads a version back, and stores each blob that is missing or damaged. Returns their keys.

    The weights come first: patches may still give them when the rest is lost.
    """
    store = versions.store
    weights_key, _ = version.weights_blob
    damaged = [key for key, manifest in version.whole_blobs if not is_intact(store, key, manifest)]
    rebuilt: dict[str, Sequence[Part]] = {}
    if weights_key in damaged and rules_of(version.rules).rebuilds_versions:
        rebuilt |= versions.weights(version).parts
    for key in sorted(damaged, key=lambda key: key != weights_key):
        if key not in rebuilt:
            rebuilt |= versions.recomputed(version).parts
        if store.size(key) is not None:  # a put does not replace a blob
            store.delete(key)
        store.put(key, rebuilt[key])
    return damaged


def is_intact(store: BlobStore, key: str, manifest: Manifest) -> bool:
    """Whether all bytes of a report or of tensors are stored, with their digests."""
    try:
        if manifest.codec == SMALL_CODEC:
            read_small(store, key, manifest)
        else:
            read_through(store, [(key, manifest)])
    except BlobMissing, BlobCorrupt:
        return False
    return True
