"""The rules on arrays: mean, radial-directional, clipping, and what is refused."""

import math
from fractions import Fraction

import numpy as np
import pytest

import decodiloco.merge
from decodiloco.exact import square_sum
from decodiloco.merge import merge_tensor, token_weight
from decodiloco.merge.plan import Clipping, median, plan_merge
from decodiloco.merge.radial_directional import NORM_MIN
from tests.support.merge_orders import numbers


def vector(*values):
    return np.array(values, np.float32)


def paper_radial(deltas, weights):
    """Radial-directional averaging as the paper has it, in float64 throughout."""
    wide = [delta.astype(np.float64) for delta in deltas]
    norms = [math.sqrt((delta * delta).sum()) for delta in wide]
    direction = sum(w * delta / n for w, delta, n in zip(weights, wide, norms, strict=True))
    radial = sum(w * n for w, n in zip(weights, norms, strict=True)) / sum(weights)
    return radial * direction / math.sqrt((direction * direction).sum())


def test_the_package_exports_three_functions():
    assert sorted(decodiloco.merge.__all__) == ["merge_tensor", "outer_step", "token_weight"]


def test_a_weight_is_tokens_squared_per_step():
    assert token_weight(900, 24) == Fraction(900 * 900, 24)
    with pytest.raises(ValueError, match="must be >= 1"):
        token_weight(900, 0)


def test_radial_averaging_matches_the_paper():
    deltas = [numbers(100_003, seed, size) for seed, size in ((1, 1.0), (2, 0.5), (3, 3.0))]
    ours = merge_tensor(deltas, [3, 1, 2], "radial")
    expected = paper_radial(deltas, [3, 1, 2])
    assert np.abs(ours - expected).max() <= 4e-7 * np.abs(expected).max()


def test_a_mean_is_the_weighted_mean():
    ours = merge_tensor([vector(1, 2), vector(3, -2)], [3, 1], "mean")
    assert ours.tolist() == [1.5, 1.0]


def test_the_shape_stays():
    table = numbers(12, 1).reshape(3, 4)
    assert merge_tensor([table, table.copy()], [1, 1]).shape == (3, 4)
    assert merge_tensor([vector(2).reshape(())], [1]).shape == ()


@pytest.mark.parametrize("rule", ["radial", "mean"])
@pytest.mark.parametrize("size", [1.0, 0.0])
def test_opposed_or_zero_deltas_give_zeros(rule, size):
    delta = numbers(70_000, 3, size)
    merged = merge_tensor([delta, -delta], [1, 1], rule)
    assert merged.tobytes() == bytes(4 * 70_000)


def test_nearly_opposed_directions_give_zeros_not_noise():
    delta = numbers(70_000, 3)
    merged = merge_tensor([delta, delta * np.float32(-3.3)], [1, 1], "radial")
    assert not merged.any()


EXAMPLES = {
    "orthogonal deltas keep their norm": ("radial", None, [[3, 0], [0, 3]], [3 / math.sqrt(2)] * 2),
    "a zero delta counts only in the norm": ("radial", None, [[0, 0], [0, 4]], [0, 2]),
    "a vanishing norm counts as zero": ("radial", None, [[NORM_MIN / 4, 0], [0, 4]], [0, 2]),
    "no clipping by default": ("mean", None, [[1], [1], [1000]], [334]),
    "mean clips to two medians": ("mean", 2.0, [[1], [1], [1000]], [4 / 3]),
    "radial clips to two medians": ("radial", 2.0, [[1], [1], [1000]], [4 / 3]),
    "two deltas are never clipped": ("mean", 1.0, [[1], [1000]], [500.5]),
}


@pytest.mark.parametrize(("rule", "clip", "deltas", "expected"), EXAMPLES.values(), ids=EXAMPLES)
def test_equally_weighted_deltas_merge_to_known_values(rule, clip, deltas, expected):
    options = {"norm_clip": clip} if clip else {}
    merged = merge_tensor([vector(*delta) for delta in deltas], [1] * len(deltas), rule, **options)
    assert merged == pytest.approx(expected)


FULL = (4.0, 6.0) * 4  # medians of eight versions


def planned(norms, clipping):
    return plan_merge("mean", [Fraction(1)] * len(norms), [n * n for n in norms], clipping)


LIMITS = {
    "under three deltas only the history counts": ([500.0, 1000.0], Clipping(2.0, FULL), 10.0),
    "round and history count together": ([1.0, 2.0, 1000.0], Clipping(2.0, FULL), 8.0),
    "all deltas are long after an outage": ([100.0, 110.0, 120.0], Clipping(2.0, FULL), 220.0),
    "partial history, one delta": ([1000.0], Clipping(2.0, FULL[:7]), None),
    "partial history, three deltas": ([1.0, 2.0, 1000.0], Clipping(2.0, FULL[:7]), 4.0),
    "no history": ([1.0], Clipping(2.0), None),
    "clipping is off": ([1.0, 2.0, 3.0], Clipping(None, (1.0,)), None),
    "zero norms are ignored": ([5.0, 0.0, 0.0], Clipping(2.0, (0.0,) * 8), 10.0),
    "a history of zeros sets no limit": ([5.0], Clipping(2.0, (0.0,) * 8), None),
}


@pytest.mark.parametrize(("norms", "clipping", "limit"), LIMITS.values(), ids=LIMITS)
def test_the_clip_limit_comes_from_the_round_and_a_full_history(norms, clipping, limit):
    plan = planned(norms, clipping)
    assert plan.limit == limit
    assert plan.clips == tuple(limit / norm if limit and norm > limit else 1.0 for norm in norms)


def test_the_recorded_median_uses_clipped_norms():
    plan = planned([3.0, 5.0, 1000.0], Clipping(2.0))
    assert plan.median == 5.0
    assert planned([1000.0], Clipping(2.0, (1.0,) * 8)).median == 2.0


def test_a_median_is_the_middle_or_the_mean_of_the_middle_two():
    assert median([]) == 0.0
    assert median([3.0, 0.0, 1.0, 2.0]) == 2.0
    assert median([4.0, 1.0, 2.0, 3.0]) == 2.5


def test_radial_scales_leave_the_direction_of_a_clipped_delta_alone():
    squares = [1.0, 1.0, 10.0**6]
    free = plan_merge("radial", [Fraction(1)] * 3, squares, Clipping(None))
    clipped = plan_merge("radial", [Fraction(1)] * 3, squares, Clipping(2.0))
    assert free.scales == clipped.scales
    assert (free.result_norm, clipped.result_norm) == (pytest.approx(334), pytest.approx(4 / 3))


@pytest.mark.parametrize("poison", [np.nan, np.inf, 1e30])
def test_a_non_finite_or_huge_delta_is_refused(poison):
    with pytest.raises(ValueError, match="not finite, or its norm exceeds"):
        merge_tensor([vector(1.0), vector(poison)], [1, 1])


def test_misuse_is_refused():
    for deltas, weights in (
        ([], []),
        ([vector(1)], [1, 1]),
        ([vector(1), vector(1, 2)], [1, 1]),
        ([np.ones(1)], [1]),
        ([vector(1)], [0]),
        ([vector(1), vector(1)], [2, -1]),
    ):
        with pytest.raises(ValueError):
            merge_tensor(deltas, weights)


def test_inputs_are_not_modified():
    deltas = [numbers(1000, 1), numbers(1000, 2)]
    before = [square_sum(delta) for delta in deltas]
    merge_tensor(deltas, [1, 2])
    assert [square_sum(delta) for delta in deltas] == before
