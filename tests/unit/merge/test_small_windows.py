"""Windows of one or two deltas, from the first version on (rules 2)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from decodiloco.merge.fragment import merge_fragment
from decodiloco.merge.limits import WindowNorms
from tests.support.merge_orders import FragmentBench, filled, report_of, tensor

TENSORS = (tensor("matrix", (16, 16)),)


def last_merge(rules, *windows):
    """Merges windows of deltas of these sizes, one after the other."""
    bench, merged = FragmentBench("small", TENSORS), None
    for sizes in windows:
        deltas = {"abc"[index]: filled(1, size / 1024, TENSORS) for index, size in enumerate(sizes)}
        if merged is None:
            order = replace(bench.order(deltas), rules=rules)
        else:
            order = bench.following(order, merged, deltas)
        merged = merge_fragment(order, bench.store)
    return merged


@pytest.mark.parametrize(
    "windows", [[(1, 128)], [(1, 1), (1, 128)], [(1,), (1,), (128,)], [(2**20,)], [(0, 2**20)]]
)
def test_an_early_extreme_delta_is_left_out(windows):
    assert [each.reason[:12] for each in last_merge(2, *windows).left_out] == ["extreme norm"]
    assert last_merge(1, *windows).left_out == ()


@pytest.mark.parametrize(
    ("windows", "clips"),
    [
        ([(1, 32)], (1, 2 / 32)),
        ([(1, 32, 2**14)], (1, 2 / 32)),  # three shrink to two
        ([(1,), (1,), (32,)], (10 / 32,)),
        ([(1, 1), (256, 256)], (1, 1)),  # both warm up
        ([(1,), (1 / 256, 1)], (1, 1)),  # one joins late, and warms up
        ([(0, 1)], (1, 1)),
    ],
)
def test_an_early_long_delta_is_clipped(windows, clips):
    assert report_of(last_merge(2, *windows)).tensors[0].clips == pytest.approx(clips)
    assert set(report_of(last_merge(1, *windows)).tensors[0].clips) == {1}


def test_a_step_of_the_old_size_is_not_extreme_at_convergence():
    windows = [(1, 1, 1)] * 3 + [(1e-4, 1e-4, 1)]
    assert [len(last_merge(rules, *windows).left_out) for rules in (1, 2)] == [1, 0]


def test_a_linear_warm_up_from_zero_passes_with_500_inner_steps():
    history = (1.0,)
    for version in range(7):
        norm = 251.5 + 500 * version
        window = WindowNorms(2, (norm,), (500,), {0: norm}, history, 0.0)
        assert window.whole_delta_clips(2.0) == (1.0,) and norm < 100 * window.references()[0]
        history, _ = window.next_history(2.0, history, is_waking=False)
    assert (
        WindowNorms(2, (1.0, 250.5), (1, 500), {0: 1.0, 1: 250.5}, (), 0.0).references()[1] > 250.5
    )


def test_the_momentum_takes_no_side_between_two_opposed_deltas():
    assert [len(last_merge(rules, (1,), (1, -1)).left_out) for rules in (1, 2)] == [1, 0]
