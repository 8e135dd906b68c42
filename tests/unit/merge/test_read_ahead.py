"""Blobs of several chunks, read ahead by other threads while the first chunks are merged."""

import threading
from collections import Counter

import numpy as np
import pytest

from decodiloco.errors import BlobMissing
from decodiloco.merge import merge_tensor, outer_step
from decodiloco.merge.read_ahead import READ_AHEAD_CHUNKS, ReadAheadPool, chunks_ahead_per_blob
from decodiloco.store.formats.header import CHUNK_BYTES
from decodiloco.store.formats.tensors import encode_tensors, open_tensors, read_tensors
from decodiloco.store.keys import global_key
from tests.support.merge_orders import RUN, FragmentBench, digests, filled, tensor

TENSORS = (tensor("long", (2_200_000,)), tensor("short", (77,), rule="mean"))


class RangeCounter:
    """Counts the reads of each range. The last delta's second chunk fails `failures` times."""

    def __init__(self, store, failures=0):
        self._store = store
        self._failures = failures
        self._lock = threading.Lock()
        self.reads: Counter[tuple[str, int]] = Counter()

    def __getattr__(self, name):
        return getattr(self._store, name)

    def read(self, key, start, stop, bypass_cache=False):
        with self._lock:
            self.reads[key, start] += 1
            fails = self.reads[key, start] <= self._failures
        if fails and "/l2/" in key and start > CHUNK_BYTES:
            raise BlobMissing(f"blob {key} is not there yet")
        return self._store.read(key, start, stop, bypass_cache)


@pytest.fixture(scope="module")
def bench():
    return FragmentBench("ahead", TENSORS)


@pytest.fixture(scope="module")
def order(bench):
    """Three fp32 deltas, each of two chunks."""
    deltas = {f"l{place}": filled(1, 1.0 + place, TENSORS) for place in range(3)}
    coded = {name: encode_tensors(delta, "fp32", squares=True) for name, delta in deltas.items()}
    return bench.order(coded, delta_codec="fp32", norm_clip=None)


def test_any_number_of_threads_merges_blobs_of_many_chunks_alike(bench, order):
    merged = bench.merge(order)
    assert digests(merged) == digests(bench.merge(order, threads=3))

    for key, parts in merged.blobs(order):
        bench.store.put(key, parts)
    manifest = merged.parameters.manifest
    result = read_tensors(bench.store, global_key(RUN, 0, 1, manifest), manifest)
    deltas = [read_tensors(bench.store, each.key, each.manifest) for each in order.contributions]
    weights = [each.weight for each in order.contributions]
    before = filled(99, tensors=TENSORS)
    for each in TENSORS:
        gradient = merge_tensor([delta[each.name] for delta in deltas], weights, each.rule)
        parameter, _ = outer_step(before[each.name], gradient * 0, gradient, lr=0.7, mu=0.9)
        assert np.array_equal(result[each.name], parameter)


def test_each_chunk_is_read_once(bench, order):
    store = RangeCounter(bench.store)
    bench.merge(order, store)
    assert set(store.reads.values()) == {1}


@pytest.mark.parametrize(("failures", "reasons"), [(1, []), (99, ["missing"])])
def test_a_failed_chunk_is_retried_before_its_delta_is_left_out(bench, order, failures, reasons):
    merged = bench.merge(order, RangeCounter(bench.store, failures))
    assert [entry.reason for entry in merged.left_out] == reasons
    assert len(merged.contributions) == 3 - len(reasons)


def test_few_blobs_have_more_chunks_ahead_and_many_have_one_each():
    assert [chunks_ahead_per_blob(blobs) for blobs in (3, 6, 9, 18, 25, 300)] == [8, 4, 2, 1, 1, 1]
    for blobs in range(1, 100):
        assert blobs * chunks_ahead_per_blob(blobs) <= max(blobs, READ_AHEAD_CHUNKS)


class ChunkRecorder:
    """Records each chunk read, together with the chunk that the consumer requested last."""

    def __init__(self, store, payload_start):
        self._store = store
        self._payload_start = payload_start
        self.requested = 0
        self.seen: list[tuple[int, int]] = []
        self.changed = threading.Condition()

    def read(self, key, start, stop, bypass_cache=False):
        with self.changed:
            self.seen.append(((start - self._payload_start) // CHUNK_BYTES, self.requested))
            self.changed.notify()
        return self._store.read(key, start, stop, bypass_cache)

    def has_read(self, chunk):
        with self.changed:
            return self.changed.wait_for(lambda: chunk in [each for each, _ in self.seen], 10)


def test_read_ahead_stays_within_its_window(bench):
    coded = encode_tensors({"long": np.zeros(9_000_000, np.float32)}, "fp32")
    bench.store.put("trial/long", coded.parts)
    blob = open_tensors(bench.store, "trial/long", coded.manifest)
    assert blob.chunk_count == 5
    store = ChunkRecorder(bench.store, coded.manifest.bytes - 36_000_000)

    with ReadAheadPool(store) as readers:
        pieces = readers.read_ahead(blob, chunks=2).iter_elements("long", CHUNK_BYTES // 4)
        assert store.has_read(1)
        for chunk in range(5):
            store.requested = chunk
            next(pieces)
            assert store.has_read(min(chunk + 2, 4))

    assert sorted(chunk for chunk, _ in store.seen) == [0, 1, 2, 3, 4]
    assert all(chunk <= requested + 2 for chunk, requested in store.seen)


@pytest.mark.parametrize("chunks", [1, 3])
def test_chunks_can_be_read_out_of_order(bench, order, chunks):
    offer = order.contributions[0]
    blob = open_tensors(bench.store, offer.key, offer.manifest)
    with ReadAheadPool(bench.store) as readers:
        ahead = readers.read_ahead(blob, chunks)
        for name in ("short", "long", "short"):
            assert np.array_equal(ahead.read(name), blob.read(name))
