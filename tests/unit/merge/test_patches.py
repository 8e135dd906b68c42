"""A version is the last one plus its patch, and what a patch loses goes out with the next."""

from dataclasses import replace

import numpy as np
import pytest

from decodiloco.errors import BlobMissing
from decodiloco.exact import TILE_ELEMENTS
from decodiloco.merge import kernels, patch
from decodiloco.merge.fragment import merge_fragment
from decodiloco.merge.storing import merge_and_store
from decodiloco.merge.version_cache import VersionCache
from decodiloco.merge.versions import VersionReader
from decodiloco.merger.request import MergeDone, decode_answer, encode_answer, result_error
from decodiloco.store import byte_buffer
from decodiloco.store.formats.bf16 import to_bf16
from decodiloco.store.formats.tensors import encode_tensors, read_tensors
from decodiloco.store.keys import global_key, version_blobs
from tests.support.merge_orders import RUN, FragmentBench, filled, tensor

SMALL = (tensor("bias", (7,)), tensor("matrix", (33, 31)), tensor("scale", ()))
LARGE = (*SMALL, tensor("wide", (2, TILE_ELEMENTS + 5)))


def deltas(version, tensors=SMALL):
    return {name: filled(10 * version + seed, 0.01, tensors) for seed, name in enumerate("ab")}


def chain(name, codec, count, tensors=SMALL):
    """The bench, the first order, and for each merge its blobs by name as key and manifest."""
    bench = FragmentBench(name, tensors)
    first = order = bench.order(deltas(0, tensors), fragment_codec=codec)
    versions = []
    for version in range(1, count + 1):
        made = (merged := bench.merge(order)).manifests
        blobs = version_blobs(RUN, 0, version, order.round, made)
        versions.append(blobs)
        order = bench.following(order, merged, deltas(version, tensors))
    return bench, first, versions


@pytest.mark.parametrize("codec", ["q4", "q2"])
@pytest.mark.parametrize("count", [1, 3])
def test_patches_give_the_stored_version_bit_for_bit(codec, count):
    bench, first, versions = chain(f"patches-{codec}-{count}", codec, count, LARGE)
    arrays = read_tensors(bench.store, global_key(RUN, 0, 0, first.parameters), first.parameters)

    for each in versions:
        for name, step in read_tensors(bench.store, *each["patch"]).items():
            arrays[name] += step

    assert encode_tensors(arrays, "fp32").manifest == versions[-1]["parameters"][1]


@pytest.mark.parametrize(("codec", "error_max"), [("q4", 0.15), ("q2", 0.5)])
def test_forty_patches_lack_less_than_one_exact_step(codec, error_max):
    def matrices(codec):
        bench, _, versions = chain(f"drift-{codec}", codec, 40)
        return [read_tensors(bench.store, *each["parameters"])["matrix"] for each in versions]

    exact, coded = matrices("fp32"), matrices(codec)

    step = np.linalg.norm(exact[-1] - exact[-2])
    assert 0 < np.linalg.norm(coded[-1] - exact[-1]) < error_max * step


def test_threads_and_files_change_no_bit_of_a_patch(monkeypatch):
    bench = FragmentBench("patch-threads", LARGE)
    order = bench.order(deltas(0, LARGE), fragment_codec="q4")
    order = bench.following(order, bench.merge(order), deltas(1, LARGE))
    expected = bench.merge(order)

    monkeypatch.setattr(byte_buffer, "MEMORY_BYTES_MAX", 0)
    monkeypatch.setattr(byte_buffer, "FREE_MEMORY_FRACTION", 0)
    found = bench.merge(order, threads=3)

    assert found.manifests == expected.manifests
    assert b"".join(found.patch.parts) == b"".join(expected.patch.parts)


@pytest.mark.parametrize("has_residual", [False, True])
def test_the_compiled_loops_of_a_patch_have_the_bits_of_their_definition(has_residual):
    draws = np.random.default_rng(0)
    values = draws.integers(0, 0x7D000000, (4, 9999), np.uint32) >> draws.choice([0, 8, 32], 9999)
    values = (values | draws.choice([0, 2**31], values.shape)).astype(np.uint32)
    values[0, :999] = values[0, :999] & 0xFFFF0000 | 0x8000  # ties of the rounding
    values[1:, :999] = 0
    stepped, before, decoded, residual = values.view(np.float32)

    def results(loops):
        tile, lost = stepped.copy(), np.empty(9999, np.uint16)
        loops.to_step(tile, before, to_bf16(residual) if has_residual else None)
        step, is_finite = tile.tobytes(), loops.to_version(tile, before, decoded, lost)
        return step, is_finite, tile.tobytes(), lost.tobytes()

    assert results(kernels) == results(patch)
    for wrong in (np.inf, -np.inf, np.nan):
        decoded[77] = wrong
        assert not results(kernels)[1]


def test_a_mergers_answer_needs_the_patch_that_its_order_asks_for():
    bench = FragmentBench("patch-answer", SMALL)
    order = bench.order(deltas(0), fragment_codec="q2")
    stored = merge_and_store(order, bench.store)

    assert decode_answer(encode_answer(MergeDone.from_result(stored))).result == stored
    assert result_error(order, stored) is None
    assert "patch and residual" in result_error(order, replace(stored, residual=None))


@pytest.mark.parametrize("bytes_max", [10**6, 100])
def test_a_syncer_of_an_older_run_reads_back_only_what_did_not_fit_its_memory(bytes_max):
    bench = FragmentBench(f"written-{bytes_max}", SMALL)
    versions = VersionReader(bench.store, VersionCache(bytes_max))
    first = bench.order(deltas(0), fragment_codec="q4")
    stored = merge_and_store(first, bench.store, versions=versions)
    second = bench.following(first, bench.merge(first), deltas(1))
    expected = bench.merge(second).manifests

    bench.store.delete(global_key(RUN, 0, 1, stored.parameters))

    written = versions.held(second.base)
    if bytes_max > 100:
        assert merge_fragment(second, written).manifests == expected
    else:
        with pytest.raises(BlobMissing):
            merge_fragment(second, written, sleep=lambda seconds: None)
