"""Reads a run's opening from its store."""

from __future__ import annotations

from decodiloco.store.blobs import BlobStore, read_small
from decodiloco.store.keys import opening_key, prefixes_of
from decodiloco.store.run.opening import (
    OPENING_BYTES_MAX,
    Opening,
    decode_named_opening,
    decode_opening,
)
from streams.events import RunOpened
from streams.manifest import manifest_of


def read_opening(store: BlobStore, opened: RunOpened) -> Opening:
    """Read the opening and check its digest, run, settings and layout against `RunOpened`.

    Raises RulesUnknown, BlobMissing, BlobCorrupt or StoreUnreachable.
    """
    key = opening_key(opened.run, opened.opening)
    return decode_named_opening(opened, read_small(store, key, opened.opening))


def find_opening(store: BlobStore, run: str) -> Opening | None:
    """Reads a run's settings and layout from the store alone, for when there is no tape.

    Returns None unless the store has exactly one such blob for the run.
    """
    keys = store.keys(prefixes_of(run)["opening"])
    if len(keys) != 1:
        return None
    (key,) = keys
    size_bytes = min(store.size(key) or 0, OPENING_BYTES_MAX)
    payload = bytes(store.read(key, 0, size_bytes))
    return decode_opening(payload, manifest_of(payload))
