"""Reads a run's opening from its store."""

from __future__ import annotations

from decodiloco.store.blobs import BlobStore, read_small
from decodiloco.store.keys import opening_key
from decodiloco.store.run.opening import Opening, decode_named_opening
from streams.events import RunOpened


def read_opening(store: BlobStore, opened: RunOpened) -> Opening:
    """Read the opening and check its digest, run, settings and layout against `RunOpened`.

    Raises BlobMissing, BlobCorrupt or StoreUnreachable.
    """
    key = opening_key(opened.run, opened.opening)
    return decode_named_opening(opened, read_small(store, key, opened.opening))
