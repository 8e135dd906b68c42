"""Canonical arithmetic: weights, tree sums, and the known-answer self-test."""

from concurrent.futures import ThreadPoolExecutor
from fractions import Fraction

import numpy as np
import pytest
import torch

from decodiloco.errors import Disagreement
from decodiloco.exact import (
    BLOCK_ELEMENTS,
    TILE_ELEMENTS,
    SquareSum,
    WeightedSum,
    normalize_weights,
    square_sum,
    to_float32,
    tree_sum,
)
from decodiloco.merge.self_test import EXPECTED_DIGEST, self_test
from tests.support.merge_orders import numbers


def reference_tree_sum(values):
    """A halving tree, written as its definition."""
    size = 1
    while size < len(values):
        size *= 2
    level = values + [0.0] * (size - len(values))
    while len(level) > 1:
        half = len(level) // 2
        level = [level[index] + level[index + half] for index in range(half)]
    return level[0]


def test_shares_are_exact_ratios_rounded_to_float64_and_then_to_float32():
    weights = [Fraction(900**2, 7), Fraction(1000**2, 24), Fraction(1)]
    total = sum(weights)
    assert normalize_weights(weights) == tuple(
        float(np.float32(float(weight / total))) for weight in weights
    )


def test_a_single_weight_is_a_share_of_one_whatever_its_size():
    assert normalize_weights([Fraction(2**106, 3)]) == (1.0,)


def test_a_tie_is_rounded_to_the_even_float32():
    assert to_float32(1 + 2.0**-24) == 1.0
    assert to_float32(1 + 3 * 2.0**-24) == 1 + 2.0**-22


@pytest.mark.parametrize("count", [1, 2, 3, 4, 5, 7, 8, 9, 100])
def test_any_number_of_blocks_is_summed_by_halving(count):
    values = np.abs(numbers(count, count)).astype(np.float64) ** 3
    assert tree_sum(values) == reference_tree_sum(values.tolist())


def test_an_empty_sum_is_zero():
    assert tree_sum(np.empty(0)) == 0.0
    assert SquareSum().total() == 0.0


@pytest.mark.parametrize("elements", [1, 2, 16_383, 16_384, 16_385, 3 * 16_384 + 1])
def test_a_sum_of_squares_is_a_tree_of_blocks_of_trees(elements):
    array = numbers(elements, 5)
    squares = [float(value) ** 2 for value in array]
    squares += [0.0] * (-elements % BLOCK_ELEMENTS)
    blocks = np.reshape(squares, (-1, BLOCK_ELEMENTS)).tolist()
    assert square_sum(array) == reference_tree_sum([reference_tree_sum(block) for block in blocks])


@pytest.mark.parametrize("blocks", [1, 3, 16])
def test_the_size_of_the_chunks_changes_no_bit(blocks):
    array = numbers(2 * TILE_ELEMENTS + 4321, 6)
    found = SquareSum()
    for start in range(0, len(array), blocks * BLOCK_ELEMENTS):
        found.add(array[start : start + blocks * BLOCK_ELEMENTS])
    assert found.total() == square_sum(array)


@pytest.mark.parametrize("poison", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("index", [0, 20_000, -1])
def test_a_non_finite_element_makes_the_sum_non_finite(poison, index):
    array = numbers(50_000, 7)
    array[index] = poison
    assert not np.isfinite(square_sum(array))


def test_the_largest_and_the_smallest_numbers_have_finite_squares():
    largest = np.full(BLOCK_ELEMENTS, np.finfo(np.float32).max)
    assert square_sum(largest) == BLOCK_ELEMENTS * float(largest[0]) ** 2
    smallest = np.array([1e-45], np.float32)
    assert square_sum(smallest) == 2.0**-298


def test_a_chunk_after_the_last_is_a_bug():
    found = SquareSum()
    found.add(numbers(5, 1))
    with pytest.raises(AssertionError, match="ended within a block"):
        found.add(numbers(5, 1))


def test_a_weighted_sum_is_rounded_once():
    parts = [np.array([value], np.float32) for value in (1.0, 2.0**-24, 2.0**-48)]
    out = np.empty(1, np.float32)
    WeightedSum([1.0, 1.0, 1.0]).sum_tile(parts, [SquareSum() for _ in parts], out)
    assert out[0] == np.float32(1 + 2.0**-23)


def test_a_scale_that_is_no_float32_is_a_bug():
    with pytest.raises(AssertionError):
        WeightedSum([0.1])


def test_the_self_test_passes_unless_the_thread_flushes_subnormals():
    with ThreadPoolExecutor(1) as thread:  # the mode is per thread and ends with it
        assert thread.submit(self_test).result().hex() == EXPECTED_DIGEST
        assert thread.submit(torch.set_flush_denormal, True).result()
        with pytest.raises(Disagreement, match="flush-to-zero"):
            thread.submit(self_test).result()
