"""Merging a whole fragment from stored deltas, and the reasons for leaving a delta out."""

from dataclasses import replace
from fractions import Fraction
from statistics import median

import numpy as np
import pytest
from blake3 import blake3

from decodiloco.errors import BlobCorrupt, BlobMissing, StoreUnreachable
from decodiloco.exact import TILE_ELEMENTS
from decodiloco.merge import merge_pass, merge_tensor, outer_step
from decodiloco.merge.fragment import merge_fragment
from decodiloco.merge.order import AbandonedMerge
from decodiloco.store.formats.codecs import decode, encode, encoded_bytes
from decodiloco.store.formats.header import CHUNK_BYTES, parse_header
from decodiloco.store.formats.tensors import PreparedBlob, encode_tensors, read_tensors
from streams.event_parts import LeftOut
from tests.support.invalid_offers import with_header
from tests.support.merge_orders import (
    TENSORS,
    FlakyStore,
    FragmentBench,
    digests,
    filled,
    numbers,
    report_of,
    tensor,
)

DELTAS = {learner: filled(seed, 0.01) for seed, learner in enumerate("abc", 1)}


def arrays_of(blob):
    bench = FragmentBench("merge-reading")
    bench.store.put(f"x/{blob.manifest.digest.hex()}", blob.parts)
    return read_tensors(bench.store, f"x/{blob.manifest.digest.hex()}", blob.manifest)


def rounded(delta):
    """A delta after a round trip through bf16."""
    return {
        name: decode(encode(array, "bf16"), "bf16").reshape(array.shape)
        for name, array in delta.items()
    }


def test_a_merge_matches_the_public_functions_for_each_tensor(bench):
    order = bench.order(DELTAS)
    merged = bench.merge(order)
    weights = [Fraction((1000 + position) ** 2, 24) for position in (11, 12, 13)]
    before, after, momentum = filled(99), arrays_of(merged.parameters), arrays_of(merged.momentum)
    for entry in TENSORS:
        deltas = [rounded(DELTAS[learner])[entry.name] for learner in "abc"]
        gradient = merge_tensor(deltas, weights, entry.rule, norm_clip=2.0)
        zeros = np.zeros(entry.shape, np.float32)
        expected = outer_step(before[entry.name], zeros, gradient, 0.7, 0.9)
        assert after[entry.name].tobytes() == expected[0].tobytes()
        assert momentum[entry.name].tobytes() == expected[1].tobytes()
    assert (merged.contributions, merged.left_out) == ((11, 12, 13), ())


def test_the_next_version_builds_on_parameters_momentum_and_history(bench):
    order = bench.order(DELTAS)
    merged = bench.merge(order)
    later = bench.following(order, merged, {"b": DELTAS["b"]})
    again = bench.merge(later)
    parameters, momentum = arrays_of(merged.parameters), arrays_of(merged.momentum)
    gradient = rounded(DELTAS["b"])["embedding"]
    expected = outer_step(parameters["embedding"], momentum["embedding"], gradient, 0.7, 0.9)
    assert arrays_of(again.parameters)["embedding"].tobytes() == expected[0].tobytes()
    assert arrays_of(again.momentum)["embedding"].tobytes() == expected[1].tobytes()
    report = report_of(again)
    first = report_of(merged)
    assert report.median_norms("bias")[:1] == first.median_norms("bias")
    assert len(report.median_norms("bias")) == 2


def test_an_outlier_alone_is_clipped_by_the_history(bench):
    order = bench.order(DELTAS)
    merged = bench.merge(order)
    for _ in range(7):
        order = bench.following(order, merged, DELTAS)
        merged = bench.merge(order)
    huge = {name: array * np.float32(50) for name, array in DELTAS["b"].items()}
    again = bench.merge(bench.following(order, merged, {"b": huge}))
    report = report_of(again)
    for entry, earlier in zip(report.tensors, report_of(merged).tensors, strict=True):
        assert len(earlier.medians) == 8
        assert entry.limit == 2.0 * median(earlier.medians)
        assert entry.norms[0] * entry.clips[0] == pytest.approx(entry.limit)
        assert entry.outer_gradient_norm == pytest.approx(entry.limit)


def test_the_report_lists_contributors_weights_and_norms(bench):
    merged = bench.merge(bench.order(DELTAS))
    report = report_of(merged)
    contributors = [(entry.position, entry.learner) for entry in report.contributors]
    assert contributors == [(11, "a"), (12, "b"), (13, "c")]
    assert sum(entry.weight for entry in report.contributors) == pytest.approx(1)
    assert [entry.name for entry in report.tensors] == ["attention", "bias", "embedding"]
    squares = sum(entry.outer_gradient_norm**2 for entry in report.tensors)
    assert merged.outer_gradient_norm**2 == pytest.approx(squares)


def test_result_blobs_are_keyed_by_kind_and_version(bench):
    order = bench.order(DELTAS)
    merged = bench.merge(order)
    keys = [key.rsplit("-", 1)[0] for key, _ in merged.blobs(order)]
    assert keys == ["trial/global/f0/1", "trial/outer/f0/1", "trial/report/0"]


@pytest.mark.parametrize("threads", [2, 3])
def test_threads_change_no_bit(threads):
    tensors = tuple(tensor(f"t{seed}", (90 + seed, 701)) for seed in range(7))
    bench = FragmentBench("merge-threads", tensors)
    order = bench.order({name: filled(ord(name), 0.1, tensors) for name in "abcd"})
    assert digests(bench.merge(order, threads=threads)) == digests(bench.merge(order))


def changed(codec="bf16", **tensors):
    """The encoded delta of learner b with these tensors replaced; None removes one."""
    delta = {name: array for name, array in (DELTAS["b"] | tensors).items() if array is not None}
    return encode_tensors(delta, codec, squares=True)


def poisoned(value):
    embedding = DELTAS["b"]["embedding"].copy()
    embedding[3, 3] = value
    return changed(embedding=embedding)


def lying(name, claimed, blob=None):
    """A delta whose header has a false sum of squares for one tensor."""
    blob = blob or changed()
    squares = list(parse_header(bytes(blob.parts[0]), "delta").squares)
    squares[sorted(DELTAS["b"]).index(name)] = claimed
    return with_header(blob, squares=tuple(squares))


def broken_chunk():
    blob = changed()
    payload = bytearray(blob.parts[1])
    payload[77] ^= 1
    return replace(blob, parts=(blob.parts[0], bytes(payload), *blob.parts[2:]))


UNFIT = {
    "NaN": (poisoned(np.nan), "not finite: embedding"),
    "infinity": (poisoned(np.inf), "not finite: embedding"),
    "absurd": (poisoned(1e30), "norm out of bounds: embedding"),
    "NaN that the header hides": (
        lying("embedding", 1.0, poisoned(np.nan)),
        "not finite: embedding",
    ),
    "a lie in the first tensor": (lying("attention", 1.5), "lying header: attention"),
    "a lie in the last tensor": (lying("embedding", 0.0), "lying header: embedding"),
    "a negative sum": (lying("embedding", -1.0), "norm out of bounds: embedding"),
    "a broken chunk": (broken_chunk(), "corrupt: blob trial/delta/b/"),
    "another shape": (
        changed(attention=DELTAS["b"]["attention"].T),
        "wrong shape: attention (257, 130), not (130, 257)",
    ),
    "a tensor short": (changed(bias=None), "wrong tensors: bias is not there"),
    "a tensor more": (changed(zeta=numbers(1, 1)), "wrong tensors: zeta is not of this fragment"),
    "no sums": (encode_tensors(DELTAS["b"], "bf16"), "no sums of squares"),
    "another codec": (changed("fp32"), "wrong codec: fp32, not bf16"),
}


@pytest.mark.parametrize(
    ("rule", "threads"), [("radial", 1), ("radial", 2), ("mean", 2), ("trimmed", 1), ("median", 1)]
)
@pytest.mark.parametrize("fault", UNFIT)
def test_an_unfit_delta_is_left_out_and_does_not_affect_the_result(bench, fault, rule, threads):
    blob, reason = UNFIT[fault]
    bench.tensors = tuple(tensor(spec.name, spec.shape, rule) for spec in TENSORS)
    order = bench.order({**DELTAS, "b": blob}, quorum=2)
    merged = bench.merge(order, threads=threads)
    assert merged.contributions == (11, 13)
    assert [entry.position for entry in merged.left_out] == [12]
    assert merged.left_out[0].reason.startswith(reason)
    fit = tuple(entry for entry in order.contributions if entry.learner != "b")
    assert digests(merged) == digests(bench.merge(replace(order, contributions=fit)))


def test_below_the_quorum_the_merge_is_abandoned(bench):
    order = bench.order({**DELTAS, "b": poisoned(np.nan)}, quorum=3)
    assert merge_fragment(order, bench.store) == AbandonedMerge(
        (LeftOut(position=12, reason="not finite: embedding"),)
    )


def test_several_liars_are_found_one_after_another(bench):
    order = bench.order(
        {"a": lying("embedding", 2.0), "b": lying("attention", 2.0), "c": DELTAS["c"]}
    )
    merged = bench.merge(order)
    assert merged.contributions == (13,)
    reasons = [entry.reason[:23] for entry in merged.left_out]
    assert reasons == ["lying header: embedding", "lying header: attention"]


def failing(bench, key_part, error, attempts=range(1, 1000)):
    """The bench's store, in which these attempts to read a matching key raise `error`."""
    return FlakyStore(
        bench.store, lambda key, attempt: error if key_part in key and attempt in attempts else None
    )


def test_an_absent_delta_is_waited_for_and_then_left_out(bench):
    order = bench.order(DELTAS, fetch_seconds_max=3.0)
    store = failing(bench, "/delta/b/", BlobMissing("gone"))
    waited: list[float] = []
    merged = bench.merge(order, store, sleep=waited.append)
    assert merged.left_out == (LeftOut(position=12, reason="missing"),)
    assert sum(waited) == pytest.approx(3.0)


def test_a_delta_that_comes_late_is_merged(bench):
    order = bench.order(DELTAS, fetch_seconds_max=30.0)
    store = failing(bench, "/delta/b/", StoreUnreachable("no answer"), attempts=(1, 2, 3))
    waited: list[float] = []
    merged = bench.merge(order, store, sleep=waited.append)
    assert merged.left_out == ()
    assert waited == [0.05, 0.1, 0.2]


def test_all_absent_deltas_share_one_wait(bench):
    order = bench.order(DELTAS, fetch_seconds_max=2.0)
    store = failing(bench, "/delta/", BlobMissing("gone"))
    waited: list[float] = []
    result = merge_fragment(order, store, sleep=waited.append)
    assert result == AbandonedMerge(
        tuple(LeftOut(position=position, reason="missing") for position in (11, 12, 13))
    )
    assert sum(waited) == pytest.approx(2.0)


def test_a_store_failure_during_the_pass_leaves_the_delta_out():
    tensors = (tensor("long", (CHUNK_BYTES // 2,)),)  # a shorter delta comes with its header
    bench = FragmentBench("store-failure", tensors)
    order = bench.order(dict.fromkeys("abc", filled(1, tensors=tensors)))
    store = failing(bench, "/delta/c/", StoreUnreachable("no answer"), attempts=range(2, 1000))
    merged = bench.merge(order, store)
    assert merged.left_out == (LeftOut(position=13, reason="unreachable: no answer"),)


def test_an_unreadable_previous_version_raises(bench):
    order = bench.order(DELTAS)
    store = failing(bench, "/global/", BlobMissing("gone"))
    with pytest.raises(BlobMissing):
        merge_fragment(order, store)
    with pytest.raises(BlobCorrupt, match="does not hold the tensors"):
        merge_fragment(replace(order, tensors=order.tensors[:2]), bench.store)


def test_unsorted_contributions_are_a_bug(bench):
    order = bench.order(DELTAS)
    with pytest.raises(AssertionError, match="sorted by learner id"):
        merge_fragment(replace(order, contributions=order.contributions[::-1]), bench.store)


def test_subnormal_values_are_preserved():
    tensors = (tensor("w", (5,), rule="mean"),)
    bench = FragmentBench("merge-small", tensors)
    tiny = {"w": (numbers(5, 1) * np.float32(1e-39)).astype(np.float32)}
    order = bench.order({"a": tiny})
    assert arrays_of(bench.merge(order).momentum)["w"].any()


def test_the_delta_that_fails_first_is_the_same_with_any_threads(monkeypatch):
    tensors = (tensor("long", (9 * TILE_ELEMENTS,)),)
    bench, good = FragmentBench("fails-first", tensors), filled(1, tensors=tensors)
    whole = encode_tensors(good, "q4", squares=True)

    def with_invalid_scale(tile):
        coded = bytearray(whole.parts[1])
        at = encoded_bytes(tile * TILE_ELEMENTS, "q4")
        coded[at : at + 2] = b"\xff\xff"
        chunks = (blake3(coded).digest(),)
        header = with_header(whole, chunks=chunks)
        return PreparedBlob((header.parts[0], bytes(coded)), header.manifest)

    deltas = {"a": with_invalid_scale(2), "b": with_invalid_scale(1), "c": whole}
    order = bench.order(deltas, quorum=3, delta_codec="q4")

    compiled = [merge_fragment(order, bench.store, threads) for threads in (1, 4)]
    monkeypatch.setattr(merge_pass, "check_this_thread", lambda step: False)
    defined = merge_fragment(order, bench.store)

    assert compiled == [defined] * 2
    assert [each.position for each in defined.left_out] == [12]
    assert ": long: " in defined.left_out[0].reason
