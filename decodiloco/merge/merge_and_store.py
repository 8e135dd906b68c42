"""A merge from its order to its stored blobs, as syncers and mergers run it."""

from __future__ import annotations

import time
from collections.abc import Callable

from decodiloco.merge.fragment import AbandonedMerge, MergedFragment, MergeOrder, merge_fragment
from decodiloco.merge.order import StoredMerge
from decodiloco.store.blobs import BlobStore


def merge_and_store(
    order: MergeOrder,
    store: BlobStore,
    threads: int = 1,
    sleep: Callable[[float], None] = time.sleep,
) -> StoredMerge | AbandonedMerge:
    """Merge a fragment and store its new version. Raises what `merge_fragment` raises.

    This is idempotent: every call, on any machine, stores the same bytes under the same keys.
    """
    result = merge_fragment(order, store, threads, sleep)
    if not isinstance(result, MergedFragment):
        return result
    for key, parts in result.blobs(order):
        store.put(key, parts)
    return result.to_stored()
