"""Outliers by direction: cosines from sums, verdicts, and undecidable cases."""

import math

import numpy as np
import pytest

from decodiloco.exact import TILE_ELEMENTS, ordered_sum, square_sum
from decodiloco.merge import direction
from decodiloco.merge.direction import (
    SUSPECT_FRACTION,
    DirectionSummer,
    DirectionSums,
    add_tensors,
    compute_agreements,
    find_outlier,
    find_suspects,
    is_exclusion_allowed,
    unit_scales,
)

ELEMENTS = 20_000
FLIP = -0.5


def around(seed, goal, noise=1.0):
    draw = np.random.default_rng(seed)
    return goal + np.float32(noise) * draw.standard_normal(goal.size).astype(np.float32)


GOAL = np.random.default_rng(99).standard_normal(ELEMENTS).astype(np.float32)
HONEST = [around(seed, GOAL) for seed in range(4)]
RANDOM = np.random.default_rng(77).standard_normal(ELEMENTS).astype(np.float32)


def sums_of(deltas, momentum=None):
    """The direction sums of a tensor, computed tile by tile."""
    scales = unit_scales([math.sqrt(square_sum(delta)) for delta in deltas])
    summer = DirectionSummer(scales, deltas[0].size, momentum is not None)
    for start in range(0, deltas[0].size, TILE_ELEMENTS):
        part = slice(start, start + TILE_ELEMENTS)
        summer.add_tile(
            [delta[part] for delta in deltas], None if momentum is None else momentum[part]
        )
    return summer.total()


def agreements_of(deltas, momentum=None):
    squares = [square_sum(delta) for delta in deltas]
    scales = unit_scales([math.sqrt(square) for square in squares])
    return compute_agreements(sums_of(deltas, momentum), scales, squares)


def outlier_of(deltas, momentum=None, limit=FLIP):
    return find_outlier(agreements_of(deltas, momentum), [limit] * len(deltas), deltas[0].size)


def test_agreements_are_the_mean_cosines_of_all_pairs():
    deltas = [*HONEST[:2], np.float32(1000) * HONEST[2], RANDOM]
    wide = [delta.astype(np.float64) / np.linalg.norm(delta.astype(np.float64)) for delta in deltas]
    cosines = np.array([[a @ b for b in wide] for a in wide])
    for index, agreement in enumerate(agreements_of(deltas)):
        others = [k for k in range(4) if k != index]
        own = np.mean([cosines[index, k] for k in others])
        rest = np.mean([cosines[j, k] for j in others for k in others if j < k])
        assert agreement is not None
        assert (agreement.own, agreement.rest) == pytest.approx((own, rest), abs=1e-6)


def test_results_do_not_depend_on_how_the_builtin_sum_rounds(monkeypatch):
    tenths = (0.1,) * 10
    assert ordered_sum(tenths) != math.fsum(tenths)
    sums = DirectionSums(
        delta_products=(0.3,) * 10, sum_squares=3.0, momentum_products=tenths, momentum_squares=1.0
    )
    agreements = compute_agreements(sums, (1.0,) * 10, tenths)
    monkeypatch.setattr(direction, "sum", math.fsum, raising=False)
    assert compute_agreements(sums, (1.0,) * 10, tenths) == agreements


def test_momentum_counts_as_one_more_direction():
    deltas = HONEST[:2]
    wide = [array.astype(np.float64) for array in (*deltas, GOAL)]
    cosines = [
        a @ b / np.linalg.norm(a) / np.linalg.norm(b)
        for a, b in ((wide[0], wide[1]), (wide[0], wide[2]), (wide[1], wide[2]))
    ]
    first, second, momentum = agreements_of(deltas, GOAL)
    assert first is not None and second is not None and momentum is not None
    assert first.own == pytest.approx((cosines[0] + cosines[1]) / 2, abs=1e-6)
    assert first.rest == pytest.approx(cosines[2], abs=1e-6)
    assert momentum.rest == pytest.approx(cosines[0], abs=1e-6)


def test_the_sums_of_tensors_are_added_up():
    first, second = sums_of(HONEST), sums_of([*HONEST[1:], HONEST[0]])
    both = add_tensors([first, second])
    assert both.sum_squares == first.sum_squares + second.sum_squares
    assert both.delta_products == tuple(np.add(first.delta_products, second.delta_products))


def test_chunks_give_the_bits_of_the_numpy_definition():
    size = TILE_ELEMENTS + 77
    deltas = [around(seed, np.resize(GOAL, size)) for seed in range(3)]
    scales = unit_scales([math.sqrt(square_sum(delta)) for delta in deltas])
    total = np.zeros(size)
    for scale, delta in zip(scales, deltas, strict=True):
        total = total + scale * delta.astype(np.float64)
    assert sums_of(deltas).sum_squares == square_sum(total.astype(np.float32))


OUTLIERS = {
    "reversed among four": ([-HONEST[0], *HONEST[1:]], None, 0),
    "reversed among three": ([*HONEST[:2], -HONEST[2]], None, 2),
    "all honest": (HONEST, None, None),
    "a large norm has no extra weight": ([*HONEST[:3], np.float32(-1000) * HONEST[3]], None, 3),
    "two against two": ([*HONEST[:2], -HONEST[2], -HONEST[3]], None, None),
    "one against one": ([HONEST[0], -HONEST[1]], None, None),
    "momentum breaks the tie": ([HONEST[0], -HONEST[1]], GOAL, 1),
    "momentum is the outlier": (HONEST[:2], -GOAL, None),
    "momentum is too noisy": ([HONEST[0], -HONEST[1]], around(5, GOAL, noise=9.0), None),
    "the others disagree": ([*(around(seed, 0 * GOAL) for seed in range(3)), -GOAL], None, None),
    "too few elements": ([delta[:12] for delta in (-HONEST[0], *HONEST[1:])], None, None),
}


@pytest.mark.parametrize(("deltas", "momentum", "expected"), OUTLIERS.values(), ids=OUTLIERS)
def test_an_outlier_is_found_only_against_a_clear_majority(deltas, momentum, expected):
    assert outlier_of(deltas, momentum) == expected


def test_a_random_delta_is_doubted_and_left_out_only_if_distrusted():
    deltas = [*HONEST[:3], RANDOM]
    assert find_suspects(agreements_of(deltas), 4, ELEMENTS) == (3,)
    assert outlier_of(deltas) is None
    assert find_outlier(agreements_of(deltas), [FLIP, FLIP, FLIP, SUSPECT_FRACTION], ELEMENTS) == 3
    assert find_suspects(agreements_of(HONEST), 4, ELEMENTS) == ()


def test_a_zero_delta_is_not_compared():
    zeros = np.zeros_like(GOAL)
    agreements = agreements_of([*HONEST[:3], zeros])
    assert agreements[3] is None
    assert agreements[:3] == agreements_of(HONEST[:3])
    assert agreements_of([HONEST[0], HONEST[1], zeros]) == (None, None, None)


def test_fewer_than_half_of_the_deltas_may_be_left_out():
    assert [is_exclusion_allowed(4 - gone, gone, False) for gone in range(2)] == [True, False]
    assert [is_exclusion_allowed(5 - gone, gone, False) for gone in range(3)] == [True, True, False]
    assert is_exclusion_allowed(2, 0, True) and not is_exclusion_allowed(2, 0, False)
