"""The warm-up of the default outer step, and the count of steps that it follows."""

from dataclasses import replace

import numpy as np
import pytest

from decodiloco.merge.merge_inputs import decode_inputs
from decodiloco.merge.order import Contribution
from decodiloco.merge.outer_steps.interface import MOMENTUM, MergeWindow, TensorUpdate
from decodiloco.merge.outer_steps.warmup import ISOTROPIC_WARMUP
from decodiloco.merge.tensor_buffer import ArrayBuffer
from decodiloco.merger.request import decode_order, encode_order
from decodiloco.operate import set_settings
from decodiloco.protocol.merge_input import merge_order
from decodiloco.protocol.snapshot import decode_state, encode_state
from tests.support.merge_orders import isotropic_merge, manifest_of, numbers, report_of, tensor
from tests.support.syncer_driver import SyncerDriver


def warming(order, steps, start=100.0, end=500.0):
    options = ("plain_scale", 0.5), ("warmup_end", end), ("warmup_start", start)
    settings = replace(order.settings, step="isotropic-warmup", options=options)
    return replace(order, settings=settings, steps_before=steps)


@pytest.mark.parametrize(
    ("steps", "end", "momentum", "plain_scale"),
    [
        (0, 500, 0, 1),
        (100, 500, 0, 1),
        (200, 500, 0.125, 0.875),
        (500, 500, 0.5, 0.5),
        (10**9, 500, 0.5, 0.5),
        (0, 0, 0.5, 0.5),
    ],
)
def test_it_is_the_isotropic_step_with_a_momentum_that_rises(steps, end, momentum, plain_scale):
    bench, order = isotropic_merge()
    settings = replace(order.settings, mu=momentum, options=(("plain_scale", plain_scale),))

    merged = bench.merge(warming(order, steps, end=end))

    expected = bench.merge(replace(order, settings=settings))
    assert merged.parameters.manifest == expected.parameters.manifest
    assert merged.momentum.manifest == expected.momentum.manifest


@pytest.mark.parametrize(("relative", "warmed"), [(0, 1), (1 / 32, 1), (3 / 64, 0.5), (1 / 16, 0)])
@pytest.mark.parametrize("steps", [4, 256])
def test_the_momentum_fades_as_steps_grow_large_for_the_weights(relative, warmed, steps):
    weights = numbers(100, seed=1)
    gradient = weights * np.float32(relative * steps**0.5)

    moved = default_step(weights, gradient, steps)

    expected = 1.25 * (1 + 0.5 * warmed) * (1 - 0.4 * warmed) * gradient
    np.testing.assert_allclose(moved, expected, rtol=1e-5)


def test_weights_of_zero_get_no_momentum():
    gradient = numbers(100, seed=1)

    np.testing.assert_allclose(default_step(0 * gradient, gradient, 24), 1.25 * gradient)


def default_step(weights, gradient, steps):
    """What it subtracts from a vector after the warm-up."""
    result = np.empty_like(weights)
    delta = Contribution(1, "a", 100, steps, "", manifest_of(b"delta"))
    update = TensorUpdate(
        tensor=tensor("bias", weights.shape),
        window=MergeWindow(1, [delta], steps_before=1000),
        settings=ISOTROPIC_WARMUP.settings,
        parameter=iter([weights]),
        state={MOMENTUM: None},
        new_parameter=ArrayBuffer(result),
        new_state={MOMENTUM: ArrayBuffer(gradient.copy())},
    )
    ISOTROPIC_WARMUP.apply(update)
    return weights - result


def test_a_merger_and_a_recipe_get_the_count():
    bench, order = isotropic_merge()
    order = replace(warming(order, 200), rules=7)

    merged = bench.merge(order)

    assert decode_order(encode_order(order)) == order
    assert decode_inputs(merged.name(order), report_of(merged).recipe).order.steps_before == 200


def merge_steps(run, **steps):
    """Merges a window in which each learner brings so many steps. Returns its order."""
    number = run.open_round()
    for name, count in steps.items():
        run.train(name, count - 4)
        offer = run.adopt_and_offer(name, number)
        sizes = {"inner_steps": count, "tokens": 100 * count}
        adopted = [
            each.model_copy(update={"learner_step": offer.learner_step - count}).model_copy(
                update={"tokens_trained": offer.tokens_trained - 100 * count}
            )
            for each in offer.adopted
        ]
        run.send(offer.model_copy(update={**sizes, "adopted": tuple(adopted)}))
    run.close_window(number)
    order = merge_order(run.state, number)
    run.merge(number)
    return order


def run_of_two(rules=7):
    run = SyncerDriver(1, rules, outer={"method": "isotropic", "lr": 1.0, "momentum": 0.5})
    run.join("a")
    run.join("b")
    return run


@pytest.mark.parametrize("windows", [[8] * 6, [24] * 2, [4, 40, 4]])
def test_the_count_is_the_same_for_any_windows_and_after_a_restart(windows):
    run = run_of_two()
    for steps in windows:
        merge_steps(run, a=steps, b=steps)

    run.state = decode_state(run.opening, encode_state(run.state))

    assert merge_steps(run, a=4, b=4).steps_before == 48


def test_a_straggler_hardly_counts_and_an_absent_learner_counts_with_no_steps():
    run = run_of_two()

    merge_steps(run, a=36, b=4)
    assert run.state.merged_steps == {0: 33}

    order = merge_steps(run, a=20)
    assert (order.attendance, run.state.merged_steps) == (0.5, {0: 43})


def test_older_rules_count_nothing():
    run = run_of_two(rules=6)

    merge_steps(run, a=8, b=8)

    assert run.state.merged_steps == {}


@pytest.mark.parametrize(("steps", "warns"), [(8, True), (500, False)])
def test_a_new_momentum_is_said_to_wait_for_the_warmup(steps, warns):
    options = {"warmup_start": 150, "warmup_end": 450}
    outer = {"method": "isotropic-warmup", "lr": 1.0, "momentum": 0.5, "options": options}
    run = SyncerDriver(1, outer=outer)
    run.join("a")
    merge_steps(run, a=steps)
    before = run.state

    run.send(set_settings.checked_message(before, {"outer.momentum": 0.2}, "operator", "test"))

    report = set_settings._report(before, run.state, run.tape[-1].event)
    assert ["still warming up" in each for each in report.warnings] == [True] * warns
