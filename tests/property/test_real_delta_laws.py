"""Codecs, gates, norms and merges on what real deltas hold: zeros, constants, outliers, subnormals.

Each law says what a sound delta must give. None accepts NaN or a refusal as an answer.
"""

import itertools
import math
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decodiloco.exact import square_sum
from decodiloco.merge import gates, kernel_loading, merge_tensor
from decodiloco.merge.limits import WindowNorms
from decodiloco.merge.plan import HISTORY_VERSIONS
from decodiloco.merge.radial_directional import NORM_MIN
from decodiloco.store.formats.codecs import CODECS, QUANTIZERS, decode, encode, tensor_codec
from decodiloco.store.formats.tensors import encode_tensors, open_tensors
from tests.support.merge_orders import FragmentBench, digests, report_of, tensor
from tests.support.strategies import delta_of, real_cohorts, real_deltas

RULES = ("radial", "mean", "trimmed", "median")
each_codec = pytest.mark.parametrize("codec", CODECS)
each_rule = pytest.mark.parametrize("rule", RULES)
bench_numbers = itertools.count()


def length(array):
    return math.hypot(*array.reshape(-1).tolist())


def bench_for(delta, rule="mean"):
    return FragmentBench(f"real-{next(bench_numbers)}", (tensor("table", delta.shape, rule),))


def offers(cohort, codec):
    return {
        f"l{index}": encode_tensors({"table": delta}, codec, squares=True)
        for index, delta in enumerate(cohort)
    }


def error_max(flat, codec):
    """For each element, how far the codec may move it."""
    sizes = np.abs(flat).astype(np.float64)
    if codec not in QUANTIZERS:
        return 0.0 if codec == "fp32" else sizes * 2.0**-8 + 2.0**-134
    width, code_max = QUANTIZERS[codec].elements, QUANTIZERS[codec].code_max
    peaks = np.maximum.reduceat(sizes, range(0, len(flat), width)).repeat(width)[: len(flat)]
    steps = peaks / code_max
    return np.where(steps < 2.0**-126, peaks, steps / 2 * (1 + 2**-7))  # no scale is subnormal


@pytest.mark.parametrize("codec", ["fp32", "bf16", "int8", "int4"])
@given(delta=real_deltas())
def test_an_unrotated_codec_keeps_zeros_and_moves_the_rest_by_its_rounding_at_most(codec, delta):
    flat = delta.reshape(-1)

    decoded = decode(encode(delta, codec), codec, delta.size)

    assert not decoded[flat == 0].any()
    assert (np.abs(decoded.astype(np.float64) - flat) <= error_max(flat, codec)).all()
    assert np.array_equal(decode(encode(decoded, codec), codec, delta.size), decoded)


@each_codec
@given(delta=real_deltas())
def test_a_sound_delta_passes_the_gates_of_its_header(codec, delta):
    bench = bench_for(delta)
    offer = bench.offer("a", 11, {"table": delta}, codec)

    blob = open_tensors(bench.store, offer.key, offer.manifest)

    stored = tensor_codec(codec, delta.shape)
    computed = square_sum(decode(encode(delta, stored), stored, delta.size))
    assert gates.check_header(blob, bench.tensors) is None
    assert gates.check_squares("table", blob.squares("table"), computed) is None


@given(delta=real_deltas())
def test_a_sum_of_squares_is_the_squared_length_and_has_no_sign(delta):
    squares = square_sum(delta)

    assert math.sqrt(squares) == pytest.approx(length(delta), rel=1e-12, abs=0)
    assert math.copysign(1.0, squares) == 1.0


@pytest.mark.parametrize("rules", [1, 2])
@settings(max_examples=30)
@given(cohort=real_cohorts, earlier=st.lists(real_deltas(), max_size=HISTORY_VERSIONS))
def test_limits_of_norms_are_finite_and_never_refuse_a_delta_of_zeros(rules, cohort, earlier):
    norms = tuple(map(length, cohort))
    history = tuple(map(length, earlier))
    window = WindowNorms(
        rules, norms, (24,) * len(norms), dict(enumerate(norms)), history, highest_median=0.0
    )

    after, peak = window.next_history(2.0, history, is_waking=False)

    assert all(0.0 <= each < math.inf for each in (*window.references(), *after, peak))
    assert all(0.0 < clip <= 1.0 for clip in window.whole_delta_clips(2.0))
    assert not any(gates.check_norm(0.0, each, 100.0) for each in window.references())


@pytest.mark.parametrize("rules", [1, 2])
@given(delta=real_deltas(), others=st.integers(0, 4), versions=st.integers(0, HISTORY_VERSIONS))
def test_zeros_of_others_and_of_earlier_versions_set_no_limit(rules, delta, others, versions):
    norms = (length(delta), *[0.0] * others)

    window = WindowNorms(
        rules,
        norms,
        (24,) * len(norms),
        dict(enumerate(norms)),
        (0.0,) * versions,
        highest_median=0.0,
    )

    assert gates.check_norm(norms[0], window.references()[0], 100.0) is None
    assert set(window.whole_delta_clips(2.0)) <= {1.0}


@each_rule
@settings(max_examples=30)
@given(cohort=real_cohorts, clip=st.sampled_from([None, 2.0]))
def test_a_merge_is_bounded_keeps_zeros_and_has_the_bits_of_the_definition(rule, cohort, clip):
    weights = range(1, len(cohort) + 1)

    merged = merge_tensor(cohort, weights, rule, clip)

    bound = np.abs(cohort).max(axis=0) if rule == "trimmed" else max(cohort, key=length)
    assert length(merged) <= length(bound) * (1 + 1e-5) + 2.0**-140
    assert not merged[~np.any(cohort, axis=0)].any()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernel_loading, "are_ready", lambda: False)
        assert merge_tensor(cohort, weights, rule, clip).tobytes() == merged.tobytes()


@each_rule
@settings(max_examples=30)
@given(delta=real_deltas(), count=st.integers(1, 4))
def test_equal_deltas_give_that_delta(rule, delta, count):
    merged = merge_tensor([delta] * count, range(1, count + 1), rule, norm_clip=2.0)

    assert length(merged - delta) <= 1e-6 * length(delta) + NORM_MIN


@each_codec
@settings(max_examples=20)
@given(cohort=real_cohorts, rule=st.sampled_from(RULES), rules=st.sampled_from([1, 2]))
def test_stored_deltas_are_left_out_only_by_comparison_with_others(codec, cohort, rule, rules):
    bench = bench_for(cohort[0], rule)
    order = bench.order(offers(cohort, codec), delta_codec=codec, norm_extreme=None)
    order = replace(order, rules=rules)

    merged = bench.merge(order)

    assert all(each.reason.startswith(gates.DIRECTION) for each in merged.left_out)
    assert math.isfinite(merged.outer_gradient_norm)
    assert all(math.isfinite(norm) for norm in report_of(merged).step_norms)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernel_loading, "are_ready", lambda: False)
        assert digests(bench.merge(order)) == digests(merged)


@each_codec
@each_rule
def test_rows_that_no_learner_moves_get_no_momentum(codec, rule):
    deltas = [delta_of("still rows", (6, 256), seed) for seed in range(3)]
    cohort = [np.where(delta < 0, -delta, delta) for delta in deltas]  # zeros keep their signs
    bench = bench_for(cohort[0], rule)
    order = replace(bench.order(offers(cohort, codec), delta_codec=codec), rules=2)

    merged = bench.merge(order)

    key, parts = merged.blobs(order)[1]
    bench.store.put(key, parts)
    (momentum,) = open_tensors(bench.store, key, merged.momentum.manifest).iter_elements(
        "table", 6 * 256
    )
    assert merged.left_out == ()
    assert np.array_equal(momentum.reshape(6, 256).any(axis=1), cohort[0].any(axis=1))
