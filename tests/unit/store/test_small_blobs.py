"""Small blobs are verified against their manifest."""

import pytest

from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.blobs import SMALL_BYTES_MAX, put_small, read_small
from streams.manifest import Manifest
from tests.support.merge_orders import manifest_of


def key_of(manifest):
    return f"run/report/1-{manifest.digest.hex()[:16]}"


@pytest.fixture
def store():
    return MemoryStore("small")


@pytest.mark.parametrize("payload", [b"", b"a report", bytes(100_000)])
def test_a_payload_round_trips(store, payload):
    manifest = put_small(store, key_of, payload)

    assert manifest == manifest_of(payload)
    assert put_small(store, key_of, payload) == manifest, "a second put changes nothing"
    assert read_small(store, key_of(manifest), manifest) == payload


@pytest.mark.parametrize("stored", [b"a rep0rt", b"a repor", b"", b"b report and more"])
def test_altered_or_shortened_bytes_are_noticed(store, stored):
    manifest = manifest_of(b"a report")
    store.put(key_of(manifest), [stored])

    with pytest.raises(BlobCorrupt, match=key_of(manifest)):
        read_small(store, key_of(manifest), manifest)


def test_corrupt_cached_bytes_are_reread_bypassing_the_cache():
    class CorruptCache(MemoryStore):
        def read(self, key, start, stop, bypass_cache=False):
            return super().read(key, start, stop) if bypass_cache else bytes(stop - start)

    store = CorruptCache("small-cached")
    manifest = put_small(store, key_of, b"a report")

    assert read_small(store, key_of(manifest), manifest) == b"a report"


def test_a_missing_blob_is_named(store):
    manifest = Manifest(bytes=8, digest=bytes(32), codec="msgpack")

    with pytest.raises(BlobMissing, match=key_of(manifest)):
        read_small(store, key_of(manifest), manifest)


def test_an_oversized_manifest_is_refused(store):
    manifest = Manifest(bytes=SMALL_BYTES_MAX + 1, digest=bytes(32), codec="msgpack")

    with pytest.raises(BlobCorrupt, match="no small blob is"):
        read_small(store, key_of(manifest), manifest)
