"""A merge compares its deltas with each other, and leaves out or doubts the outliers."""

from dataclasses import replace

import numpy as np
import pytest

from decodiloco.config import GatesConfig
from decodiloco.merge.fragment import merge_fragment
from decodiloco.merge.order import AbandonedMerge
from decodiloco.store.formats.tensors import encode_tensors
from replay.invariants import reference_gates
from replay.invariants.reference_gates import NormHistory, ReferenceWindow
from streams.event_parts import LeftOut
from tests.support.invalid_offers import with_squares
from tests.support.merge_orders import TENSORS, digests, report_of


def random_delta(seed):
    """A random delta, uncorrelated with those of other seeds."""
    draw = np.random.default_rng(seed)
    return {entry.name: draw.standard_normal(entry.shape, np.float32) for entry in TENSORS}


def around(seed):
    """A delta near the direction that all honest learners share."""
    goal, other = random_delta(1), random_delta(100 + seed)
    return {name: np.asarray(goal[name] + np.float32(0.5) * other[name]) for name in goal}


def times(factor, delta):
    return {name: np.asarray(np.float32(factor) * array) for name, array in delta.items()}


HONEST = {name: around(seed) for seed, name in enumerate("abcd")}
NO_GATES = {"direction": None, "norm_extreme": None}


def scaled(learner, factor):
    """The honest deltas, with one of them multiplied by `factor`."""
    return {**HONEST, learner: times(factor, HONEST[learner])}


def distrust_last(order):
    *others, last = order.contributions
    return replace(order, contributions=(*others, replace(last, distrusted=True)))


def reasons(merged):
    return {entry.position: entry.reason.split(":")[0] for entry in merged.left_out}


def test_honest_deltas_are_merged_and_their_cosines_reported(bench):
    merged = bench.merge(bench.order(HONEST))
    assert (merged.contributions, merged.left_out, merged.doubted) == ((11, 12, 13, 14), (), ())
    for entry in report_of(merged).contributors:
        assert entry.own is not None and entry.rest is not None
        assert 0.7 < entry.own < 0.9 and 0.7 < entry.rest < 0.9
        assert entry.step_norm > 0


def test_a_reversed_delta_is_left_out_and_named_with_its_numbers(bench):
    merged = bench.merge(bench.order(scaled("c", -1)))
    assert merged.contributions == (11, 12, 14)
    (out,) = merged.left_out
    assert out.position == 13
    assert out.reason == "direction: cosine -0.797 with the others, 0.799 among them"


def test_a_left_out_delta_does_not_affect_the_bytes(bench):
    honest = bench.order({name: HONEST[name] for name in "abc"})
    assert digests(bench.merge(bench.order(scaled("d", -1)))) == digests(bench.merge(honest))


def test_threads_come_to_the_same_verdict(bench):
    order = bench.order(scaled("a", -1))
    serial, threaded = bench.merge(order), bench.merge(order, threads=3)
    assert (digests(serial), serial.left_out) == (digests(threaded), threaded.left_out)


def test_a_delta_a_thousand_times_too_long_is_left_out_for_its_norm(bench):
    merged = bench.merge(bench.order(scaled("b", 1000)))
    assert reasons(merged) == {12: "extreme norm"}


def test_a_delta_fifty_times_too_long_is_only_clipped(bench):
    merged = bench.merge(bench.order(scaled("b", 50)))
    assert merged.left_out == ()
    assert report_of(merged).tensors[0].clips[1] < 0.1


def test_more_steps_may_make_a_longer_delta(bench):
    order = bench.order(scaled("b", 500))
    long = replace(order.contributions[1], inner_steps=24 * 100)
    contributions = (order.contributions[0], long, *order.contributions[2:])
    assert bench.merge(replace(order, contributions=contributions)).left_out == ()


def test_a_single_extreme_norm_is_detected_from_a_full_history(bench):
    order = bench.order(HONEST)
    for count in range(8):
        merged = bench.merge(order)
        assert len(report_of(merged).step_norms) == count + 1
        order = bench.following(order, merged, HONEST)
    alone = bench.following(order, bench.merge(order), {"b": times(1000, HONEST["b"])})
    result = merge_fragment(alone, bench.store)
    assert isinstance(result, AbandonedMerge)
    assert [entry.reason.split(":")[0] for entry in result.left_out] == ["extreme norm"]


def test_momentum_breaks_the_tie_between_two_deltas(bench):
    order = bench.order(HONEST)
    two = {"a": HONEST["a"], "b": times(-1, HONEST["b"])}
    assert bench.merge(bench.order(two)).left_out == (), "version 1 has no momentum"
    merged = bench.merge(bench.following(order, bench.merge(order), two))
    assert [entry.reason.split(":")[0] for entry in merged.left_out] == ["direction"]
    assert len(merged.contributions) == 1


def test_a_random_delta_is_doubted_and_left_out_if_distrusted(bench):
    order = bench.order({**HONEST, "d": random_delta(7777)})
    merged = bench.merge(order)
    assert (merged.left_out, merged.doubted) == ((), (14,))
    assert reasons(bench.merge(distrust_last(order))) == {14: "direction"}


def test_a_distrusted_delta_that_agrees_is_merged(bench):
    merged = bench.merge(distrust_last(bench.order(HONEST)))
    assert (merged.left_out, merged.doubted) == ((), ())


def test_below_the_quorum_the_merge_is_abandoned(bench):
    order = bench.order(scaled("c", -1), quorum=4)
    merged = merge_fragment(order, bench.store)
    assert isinstance(merged, AbandonedMerge) and reasons(merged) == {13: "direction"}


def test_a_delta_with_a_false_header_is_not_compared_with_the_others(bench):
    flipped = times(-1, HONEST["d"])
    lie = with_squares(encode_tensors(HONEST["c"], "bf16", squares=True), 1.5)
    merged = bench.merge(bench.order({**HONEST, "c": lie, "d": flipped}))
    assert reasons(merged) == {13: "lying header", 14: "direction"}
    assert merged.contributions == (11, 12)


@pytest.mark.parametrize("factor", [-1, 1000])
def test_without_gates_everything_finite_is_merged(bench, factor):
    merged = bench.merge(bench.order(scaled("c", factor), **NO_GATES))
    assert (merged.left_out, len(merged.contributions)) == ((), 4)
    assert [entry.own for entry in report_of(merged).contributors] == [None] * 4


def test_a_merge_that_was_settled_before_leaves_nobody_out(bench):
    order = bench.order(scaled("c", -1000))
    assert bench.merge(replace(order, settled=True)).left_out == ()


def find_outlier(deltas, steps, gates, left_out):
    return reference_gates.find_outlier(
        ReferenceWindow(1, deltas, steps, NormHistory()), gates, left_out, deltas[0]
    )


def test_the_invariant_checker_finds_the_same_outliers():
    honest, steps, gates = list(HONEST.values()), [24] * 4, GatesConfig()
    assert find_outlier(honest, steps, gates, ()) == ""
    assert find_outlier(honest[:2], steps[:2], gates, ()) == ""
    assert "cosine" in find_outlier([*honest[:3], times(-1, honest[3])], steps, gates, ())
    assert "norm" in find_outlier([*honest[:3], times(1000, honest[3])], steps, gates, ())
    one_out = (LeftOut(position=9, reason="direction: cosine -0.5 with the others"),)
    assert find_outlier([*honest[:2], times(-1, honest[3])], steps[:3], gates, one_out) == ""
    off = GatesConfig(direction="none", norm_extreme="none")
    assert find_outlier([*honest[:3], times(-1000, honest[3])], steps, off, ()) == ""
    zeros = {name: np.zeros_like(array) for name, array in honest[0].items()}
    assert find_outlier([honest[0], honest[1], zeros], steps[:3], gates, ()) == ""
    few = [{"t": np.ones(2, np.float32)}] * 3
    assert find_outlier([*few, {"t": -np.ones(2, np.float32)}], steps, gates, ()) == ""
    assert sum(tensor.elements for tensor in TENSORS) > 30_000


def test_a_delta_of_another_age_is_merged_and_hides_no_random_one(bench):
    order = bench.order({**HONEST, "d": random_delta(7), "e": times(-1, HONEST["a"])})
    *others, last = order.contributions
    merged = bench.merge(replace(order, contributions=(*others, replace(last, is_unlike=True))))
    assert (merged.left_out, merged.doubted) == ((), (14,))
