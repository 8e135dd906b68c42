"""A learner with other data is merged like any other; a broken one is not."""

from dataclasses import replace

import numpy as np
import pytest

from decodiloco.merge.direction_gate import looks_trained, sampled_matrix
from decodiloco.store.formats.codecs import CODECS
from decodiloco.store.formats.tensors import encode_tensors
from replay.invariants.blobs import _merge
from replay.retrain.merged_model import tensors_of
from tests.support.merge_orders import FragmentBench, hidden, tensor

SHAPE, LAST = (96, 64), 14


def noise(seed, shape=SHAPE):
    return np.random.RandomState(seed).randn(*shape).astype("f4") / 100


def gradient(seed):
    """Of rank 8, and orthogonal to that of every other seed below 8."""
    basis = np.linalg.qr(noise(99, (64, 64)))[0]
    return 8**0.5 * noise(seed, (96, 8)) @ basis[8 * seed : 8 * seed + 8]


def agreeing(cosine):
    return [cosine**0.5 * gradient(0) + (1 - cosine) ** 0.5 * gradient(at) for at in (1, 2, 3, 4)]


def merge(deltas, rules=4, rule="radial", last_steps=24, **fields):
    deltas = [each if isinstance(each, dict) else {"w": each} for each in deltas]
    bench = FragmentBench(
        "harm", tuple(tensor(name, x.shape, rule) for name, x in deltas[0].items())
    )
    order = bench.order(dict(zip("abcd", deltas, strict=False)))
    offers = tuple(replace(each, tokens=1000, **fields) for each in order.contributions)
    offers = *offers[:-1], replace(offers[-1], inner_steps=last_steps)
    return bench.merge(replace(order, rules=rules, contributions=offers))


def fate(deltas, **options):
    merged = merge(deltas, **options)
    fates = {((), ()): "merged", ((LAST,), ()): "doubted", ((), (LAST,)): "left out"}
    return fates[merged.doubted, tuple(each.position for each in merged.left_out)]


@pytest.mark.parametrize(
    ("cosine", "last", "trusted", "distrusted", "under_rules_3"),
    [
        pytest.param(0.5, gradient(5), "merged", "left out", "doubted", id="other data"),
        pytest.param(0.5, noise(5), "doubted", "left out", "doubted", id="random"),
        pytest.param(0.5, 4 * gradient(5), "doubted", "left out", "doubted", id="long too"),
        pytest.param(
            0.15, -agreeing(0.15)[3], "doubted", "left out", "left out", id="weakly opposed"
        ),
        pytest.param(
            0.5, -agreeing(0.03)[3], "doubted", "left out", "doubted", id="partly reversed"
        ),
        pytest.param(0.3, -agreeing(0.3)[3], "left out", "left out", "left out", id="reversed"),
    ],
)
def test_the_fate_of_a_delta_that_disagrees(cosine, last, trusted, distrusted, under_rules_3):
    deltas = [*agreeing(cosine)[:3], last]
    assert fate(deltas) == trusted
    assert fate(deltas, distrusted=True) == distrusted
    assert fate(deltas, rules=3) == under_rules_3


def test_gains_that_fall_on_one_learner_and_rise_on_the_others_are_doubted_first():
    deltas = [np.full(64, each, "f4") for each in (0.01, 0.01, 0.01, -0.01)]
    assert (fate(deltas), fate(deltas, distrusted=True)) == ("doubted", "left out")


def test_work_that_has_piled_up_does_not_pass_as_other_data():
    assert fate([*agreeing(0.5)[:3], gradient(5)], last_steps=96) == "doubted"


@pytest.mark.parametrize("shape", [(8, 64), (96, 64), (2000, 16), (4, 40, 48), (32, 16, 3, 3)])
def test_no_kind_of_noise_looks_trained(shape):
    for seed in range(20):
        white = noise(seed, shape)
        scaled = white * abs(noise(seed + 50, shape[-1:]))
        for each in (
            white,
            white + 1,
            abs(white),
            scaled,
            np.sign(white),
            white > 0.01,
            0 * white + 1,
        ):
            assert not looks_trained(hidden("w", shape), each.astype("f4").reshape(-1))


@pytest.mark.parametrize("codec", CODECS)
def test_the_coding_error_of_a_constant_is_no_pattern(codec):
    coded = tensors_of(encode_tensors({"w": np.full(SHAPE, 0.01, "f4")}, codec))["w"]
    assert not looks_trained(hidden("w", SHAPE), coded.reshape(-1))


def test_a_hidden_matrix_is_sampled_before_a_larger_embedding_and_a_vector_never():
    tensors = tensor("a", ()), tensor("b", (9999,)), tensor("c", (999, 8)), hidden("d", (8, 8))
    assert [sampled_matrix(tensors[:stop]) for stop in (2, 3, 4)] == [None, *tensors[2:]]


def say_of_last(merged):
    """Its part in the outer gradient, over that of the first learner."""
    outer = tensors_of(merged.momentum)["w"]
    return np.vdot(outer, gradient(3)) / np.vdot(outer, gradient(0))


@pytest.mark.parametrize("rule", ["radial", "mean"])
@pytest.mark.parametrize(("times", "say"), [(1, 1), (6, 2), (16, 1), (80, 0.2)])
def test_a_learner_that_has_diverged_loses_its_say(rule, times, say):
    merged = merge([*map(gradient, range(3)), times * gradient(3)], rule=rule, cycle_steps=24)
    assert say_of_last(merged) == pytest.approx(say, rel=0.1)


def test_a_learner_that_is_far_longer_in_one_small_tensor_is_only_clipped():
    deltas = [{"shared": noise(9), "w": gradient(at) / (1 if at == 3 else 80)} for at in range(4)]
    assert say_of_last(merge(deltas, cycle_steps=24)) == pytest.approx(2, rel=0.1)


def test_the_reference_expects_no_step_from_deltas_that_cancel():
    deltas = [noise(0).astype("f8") * each for each in (1, -1 - 1e-9)]
    assert not np.any(_merge("radial", [0.5, 0.5], deltas, 4, True))
