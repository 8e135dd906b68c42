"""What has no gradient is no reference for what has one, and bad deltas are caught all the same."""

import re
from dataclasses import replace

import pytest
import torch

from decodiloco.learner.device_link import HostTensors
from decodiloco.learner.tensors.anchors import HostCopy
from decodiloco.learner.tensors.delta import (
    active_elements,
    add_growth,
    encode_delta,
    measure_growth,
)
from decodiloco.merge.fragment import merge_fragment
from decodiloco.merge.order import MergedFragment
from replay.retrain.merged_model import tensors_of
from tests.support.merge_orders import FragmentBench, report_of, tensor

TENSORS = tensor("experts", (16, 8, 32)), tensor("shared", (32, 32))


def noise(seed, size):
    draws = torch.Generator().manual_seed(seed)
    return {each.name: size * torch.randn(each.shape, generator=draws) for each in TENSORS}


BASE = noise(0, 0.1)


def copy_of(base, live):
    return HostCopy(HostTensors(base), HostTensors(live))


def encoded(base, live):
    return encode_delta(copy_of(base, live), "bf16", with_activity=True)[0]


def trained(size=0.01, experts=slice(None), shared=1.0, decayed=0.9999):
    """Weight decay everywhere, and a gradient for these experts."""
    live, step = {name: decayed * each for name, each in BASE.items()}, noise(1, size)
    live["experts"][experts] += step["experts"][experts]
    live["shared"] += shared * step["shared"]
    return live


def delta(*arguments, **options):
    return encoded(BASE, trained(*arguments, **options))


WORK, IDLE, NO_EXPERT = delta(), delta(0.0), delta(experts=slice(0))


def merges(*windows, rules=4):
    """A window lists deltas, or pairs of a delta and fields of its offer."""
    bench, order, results = FragmentBench("idle", TENSORS), None, []
    for window in windows:
        pairs = [each if isinstance(each, tuple) else (each, {}) for each in window]
        deltas = {f"l{number}": blob for number, (blob, _) in enumerate(pairs)}
        order = bench.following(order, results[-1], deltas) if order else bench.order(deltas)
        offers = (
            replace(c, **fields) for c, (_, fields) in zip(order.contributions, pairs, strict=True)
        )
        results.append(
            merge_fragment(replace(order, rules=rules, contributions=tuple(offers)), bench.store)
        )
    return results


def least_clip(merged):
    assert isinstance(merged, MergedFragment) and not merged.left_out and not merged.doubted
    return min(clip for each in report_of(merged).tensors for clip in each.clips)


NEAR_ZERO = delta(4e-5), {"low_rate": 0.004}
HONEST = {
    "an expert of one learner": [[WORK, NO_EXPERT, NO_EXPERT]] * 10,
    "all fused experts against one": [[WORK, *[delta(experts=3)] * 2]] * 10,
    "other experts than the rest": [
        [delta(experts=5, shared=0), *[delta(experts=3, shared=0)] * 3]
    ],
    "sparse, and slightly opposed": [
        [delta(-0.01, experts=slice(3, 7), shared=0), *[delta(experts=slice(4), shared=0)] * 3]
    ],
    "an expert that wakes": [[NO_EXPERT]] * 9 + [[WORK]] * 10,
    "a model that wakes": [[IDLE]] * 9 + [[WORK]] * 10,
    "a model that wakes early": [[IDLE, IDLE], [WORK, IDLE], [WORK, WORK]],
    "a model that rests": [[WORK] * 3] * 3 + [[IDLE] * 3] * 9 + [[WORK, IDLE, IDLE]],
    "others at a rate near zero": [[WORK, NEAR_ZERO, NEAR_ZERO]] * 10,
    "a rate that leaves zero": [[NEAR_ZERO]] * 9 + [[WORK]] * 10,
    "a long delta": [[WORK]] * 9 + [[(delta(0.07), {"inner_steps": 360})]],
}


@pytest.mark.parametrize("case", HONEST)
def test_honest_work_is_neither_left_out_nor_doubted_nor_clipped(case):
    assert {least_clip(each) for each in merges(*HONEST[case])} == {1.0}


@pytest.mark.parametrize(
    "others", [[], [IDLE] * 2, [WORK, IDLE, IDLE], [NO_EXPERT] * 2, [WORK] * 2]
)
@pytest.mark.parametrize("before", [IDLE, WORK], ids=["idle", "work"])
def test_a_thousandfold_delta_is_left_out_whoever_is_idle(others, before):
    *_, merged = merges(*[[before]] * 9, [delta(10.0), *others])
    assert [each.reason.split(":")[0] for each in merged.left_out] == ["extreme norm"]


@pytest.mark.parametrize("others", [[WORK] * 2, [NO_EXPERT] * 2, [WORK, WORK, IDLE]])
def test_a_learner_at_thirty_times_the_rate_stays_clipped_and_is_named(others):
    results = merges(*[[delta(0.3), *others]] * 12, [WORK] * 3)
    assert max(map(least_clip, results[:-1])) < 0.1
    assert [bool(each.clipped) for each in results] == [False] * 3 + [True] * 9 + [False]
    named = (
        r"the delta of learner l0 is 1[45][.\d]* times the limit in experts, clipped for 4 versions"
    )
    assert re.fullmatch(named, results[3].clipped)


@pytest.mark.parametrize(
    ("rules", "others", "is_named"),
    [(6, [delta(0.2)], False), (6, [], False), (6, [WORK], True), (5, [delta(0.2)], True)],
    ids=["both grow", "the survivor grows", "one of two grows", "both grow under rules 5"],
)
def test_no_learner_is_blamed_for_growth_that_all_share(rules, others, is_named):
    *_, merged = merges(*[[WORK] * 2] * 9, *[[delta(0.3), *others]] * 4, rules=rules)

    assert least_clip(merged) < 0.2
    assert bool(merged.clipped) == is_named


@pytest.mark.parametrize(
    ("rules", "kept", "left_out"), [(5, 0.99, 0), (5, 0.0, 1), (4, 0.99, 1)], ids=str
)
def test_a_delta_that_only_shrinks_is_compared_with_full_work(rules, kept, left_out):
    faint = delta(5e-7, decayed=1), {"low_rate": 0.001}
    shrunk = encoded(BASE, {name: kept * each for name, each in BASE.items()})

    *_, merged = merges(*[[faint]] * 9, [shrunk], rules=rules)

    assert len(merged.left_out) == left_out


@pytest.mark.parametrize(("rules", "left_out"), [(6, 0), (5, 2)])
def test_tiny_deltas_of_one_learner_do_not_shut_out_idle_ones_for_good(rules, left_out):
    tiny = encoded(noise(0, 0.0), noise(1, 1e-12))

    *_, merged = merges(*[[IDLE]] * 9, *[[tiny]] * 5, [IDLE, IDLE], rules=rules)

    assert len(merged.left_out) == left_out


def test_an_erased_model_is_left_out_beside_an_idle_delta():
    erased = encoded(BASE, noise(0, 0.0))

    *_, merged = merges(*[[delta(1e-4)]] * 9, [erased, IDLE], rules=6)

    assert [each.reason.split(":")[0] for each in merged.left_out] == ["extreme norm"]
    assert merged.left_out[0].position < max(merged.contributions)


def test_a_long_delta_beside_an_idle_one_does_not_become_the_peak():
    assert least_clip(merges(*[[delta(0.3), WORK, IDLE]] * 8)[-1]) < 0.25


def test_a_tensor_that_one_learner_has_erased_is_clipped():
    erased = encoded(BASE, trained() | {"shared": 0 * BASE["shared"]})
    (merged,) = merges([erased, *[WORK] * 3])
    assert report_of(merged).tensors[1].clips == pytest.approx((0.2, 1, 1, 1), rel=0.1)


def test_a_delta_that_only_shrinks_is_doubted_if_it_is_as_long_as_work():
    shrunk = encoded(BASE, {name: 0.9 * each for name, each in BASE.items()})
    assert merges([shrunk, *[WORK] * 3])[0].doubted == (11,)


def test_weight_decay_has_no_vote_on_the_direction_of_an_expert():
    (merged,) = merges([WORK, *[NO_EXPERT] * 3])
    gradient = tensors_of(merged.momentum)["experts"]
    assert gradient == pytest.approx(tensors_of(WORK)["experts"] / 2, rel=0.03, abs=1e-3)


@pytest.mark.parametrize("decay", [0.0, 0.01])
@pytest.mark.parametrize("learners", [1, 3])
@pytest.mark.parametrize(("period", "first"), [(150, 30), (120, 0), (72, 0)])
def test_rare_rewards_are_not_compared_with_adams_momentum_running_out(
    decay, learners, period, first
):
    def deltas(first_reward):
        live = {name: each.clone() for name, each in BASE.items()}
        optimizer = torch.optim.AdamW(live.values(), 1e-3, weight_decay=decay)
        for version in range(16):
            base = {name: each.clone() for name, each in live.items()}
            for step in range(24 * version, 24 * version + 24):
                for name, gradient in noise(step, step % period == first_reward).items():
                    live[name].grad = gradient
                optimizer.step()
            yield encoded(base, live)

    results = merges(
        *zip(*(deltas(first + period // 3 * number) for number in range(learners)), strict=True)
    )
    assert min(map(least_clip, results)) > 0.5


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_any_sharding_counts_the_same_active_elements(dtype):
    base, live = BASE["experts"].to(dtype), trained(experts=slice(2))["experts"].to(dtype)

    def counted(borders):
        parts = zip(base.tensor_split(borders), live.tensor_split(borders), strict=True)
        growth = (measure_growth(a.float().numpy(), b.float().numpy()) for a, b in parts)
        return active_elements(base.shape, add_growth(growth))

    assert counted([]) == counted([0, 1, 9]) == pytest.approx(1.5 * 2 * 8 * 32, rel=0.1)
