"""Properties of the trimmed mean and the geometric median, and the influence of one outlier."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decodiloco.exact import TILE_ELEMENTS
from decodiloco.merge import merge_tensor
from decodiloco.merge.tensor_numpy import trimmed_count
from replay.invariants.reference_merge import geometric_median, trimmed_mean
from tests.support.merge_orders import FragmentBench, digests, filled, tensor

ROBUST = ("trimmed", "median")
ELEMENTS = 300

seeds = st.integers(0, 10_000)
sizes = st.floats(2.0**-20, 2.0**20, width=32)


def around(seed, spread=0.3, elements=ELEMENTS):
    """A vector shared by all seeds, plus seeded noise."""
    goal = np.random.default_rng(4711).standard_normal(elements)
    noise = np.random.default_rng(seed).standard_normal(elements)
    return (goal + spread * noise).astype(np.float32)


def with_outlier(seed, size, index):
    honest = cohort(seed, 3)
    outlier = np.float32(size) * np.random.default_rng(seed).standard_normal(ELEMENTS, np.float32)
    return honest, [*honest[:index], outlier, *honest[index:]]


def cohort(seed, count=4):
    return [around(seed * 100 + index) for index in range(count)]


@pytest.mark.parametrize("rule", ROBUST)
@given(seed=seeds, count=st.integers(1, 9))
def test_robust_rules_match_their_reference_implementations(rule, seed, count):
    deltas = cohort(seed, count)
    weights = [float(index + 1) for index in range(count)]
    shares = [weight / sum(weights) for weight in weights]
    definition = {"trimmed": trimmed_mean, "median": geometric_median}[rule]
    expected = definition([delta.astype(np.float64) for delta in deltas], shares)
    assert np.abs(merge_tensor(deltas, weights, rule) - expected).max() < 1e-5


@pytest.mark.parametrize("rule", ROBUST)
@given(seed=seeds, order=st.permutations(range(4)))
def test_the_order_of_deltas_does_not_matter(rule, seed, order):
    deltas, weights = cohort(seed), [1.0, 2.0, 3.0, 1.5]
    merged = merge_tensor(deltas, weights, rule)
    other = merge_tensor([deltas[k] for k in order], [weights[k] for k in order], rule)
    np.testing.assert_allclose(other, merged, rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize("rule", ROBUST)
@given(seed=seeds, power=st.integers(-20, 20))
def test_scaling_all_by_a_power_of_two_scales_the_result_to_the_bit(rule, seed, power):
    deltas, scale = cohort(seed), np.float32(2.0**power)
    merged = merge_tensor(deltas, [1, 1, 2, 3], rule)
    scaled = merge_tensor([scale * delta for delta in deltas], [1, 1, 2, 3], rule)
    assert np.array_equal(scaled, scale * merged)


@pytest.mark.parametrize("rule", ROBUST)
@given(seed=seeds, count=st.integers(1, 6))
def test_equal_deltas_give_that_delta(rule, seed, count):
    delta = around(seed)
    merged = merge_tensor([delta] * count, [1.0 + k for k in range(count)], rule)
    np.testing.assert_allclose(merged, delta, rtol=2e-7)


@given(seed=seeds, size=sizes, index=st.integers(0, 3))
def test_one_outlier_of_four_keeps_the_trimmed_mean_within_the_honest_range(seed, size, index):
    honest, deltas = with_outlier(seed, size, index)
    merged = merge_tensor(deltas, [1, 1, 1, 1], "trimmed")
    table = np.stack(honest)
    assert (merged >= table.min(axis=0) - 1e-6).all()
    assert (merged <= table.max(axis=0) + 1e-6).all()


@given(seed=seeds, size=sizes, index=st.integers(0, 3))
def test_one_outlier_of_four_moves_the_median_by_at_most_three_spreads(seed, size, index):
    honest, deltas = with_outlier(seed, size, index)
    merged = merge_tensor(deltas, [1, 1, 1, 1], "median").astype(np.float64)
    centre = np.mean([delta.astype(np.float64) for delta in honest], axis=0)
    spread = max(float(np.linalg.norm(delta - centre)) for delta in honest)
    # Share 1/4 of arbitrary weight: at most 2 (1 - 1/4) / (1 - 2/4) = 3 spreads away.
    assert float(np.linalg.norm(merged - centre)) <= 3.0 * spread * 1.01


def test_the_mean_has_no_such_bound():
    deltas = [*cohort(1, 3), np.float32(1e6) * around(9)]
    assert float(np.linalg.norm(merge_tensor(deltas, [1, 1, 1, 1], "mean"))) > 1e6


def test_the_trimmed_count_grows_with_the_cohort():
    assert [trimmed_count(count) for count in range(1, 9)] == [0, 0, 1, 1, 1, 1, 2, 2]


def test_a_weight_moves_only_what_is_not_trimmed():
    deltas = [np.full(3, value, np.float32) for value in (0.0, 1.0, 2.0, 100.0)]
    assert merge_tensor(deltas, [1, 1, 3, 1000], "trimmed").tolist() == [1.75] * 3


def test_clipped_deltas_are_merged_as_clipped():
    deltas = [np.full(3, value, np.float32) for value in (1.0, 1.0, 1.0, 8.0)]
    for rule in ROBUST:
        merged = merge_tensor(deltas, [1, 1, 1, 1], rule, norm_clip=2.0)
        assert np.abs(merged - 1.0).max() < 1e-4


@pytest.mark.parametrize("rule", ROBUST)
def test_threads_and_chunks_give_the_same_bits(rule):
    tensors = (tensor("big", (TILE_ELEMENTS + 77,), rule), tensor("small", (40, 16), rule))
    bench = FragmentBench(f"robust-{rule}", tensors)
    order = bench.order({name: filled(seed, tensors=tensors) for seed, name in enumerate("abcd")})
    assert digests(bench.merge(order)) == digests(bench.merge(order, threads=3))
