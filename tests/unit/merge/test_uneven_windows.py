"""The default step moves the model alike for a token, whenever and beside whomever it arrives."""

from dataclasses import replace

import numpy as np
import pytest

from decodiloco.merge import token_weight
from replay.retrain.merged_model import tensors_of
from tests.support.merge_orders import ISOTROPIC_SETTINGS, FragmentBench, filled, tensor

TENSORS = (tensor("w", (4,)),)
A, B, C, D = np.eye(4, dtype=np.float32)
ZERO, H, GAIN = 0 * A, 24, 1.25 * 0.6


def moves(*windows, mu=0.5):
    """By how much each merge moves the model. A window is an attendance, then (delta, steps)."""
    bench, order, merged = FragmentBench("uneven", TENSORS), None, None
    values, settings = [filled(99, tensors=TENSORS)["w"]], ISOTROPIC_SETTINGS | {"mu": mu}
    for attendance, *pairs in windows:
        deltas = {f"l{number}": {"w": each} for number, (each, _) in enumerate(pairs)}
        order = (
            bench.following(order, merged, deltas)
            if order
            else bench.order(deltas, norm_clip=None, **settings)
        )
        offers = tuple(
            replace(each, tokens=10 * steps, inner_steps=steps, cycle_steps=H)
            for each, (_, steps) in zip(order.contributions, pairs, strict=True)
        )
        merged = bench.merge(replace(order, rules=4, attendance=attendance, contributions=offers))
        values.append(tensors_of(merged.parameters)["w"])
    return -np.diff(values, axis=0)


def test_a_weight_follows_the_batch_and_the_speed_but_not_the_delay():
    offers = (2400, 24), (600, 24), (200, 2), (36_000, 360)
    assert [token_weight(*each, cycle_steps=H) for each in offers] == [2400, 600, 200, 2400]


@pytest.mark.parametrize("mu", [0.0, 0.5, 0.7])
def test_independent_deltas_move_the_model_about_as_far_alone_as_together(mu):
    rest, offers = [(1.0, (ZERO, H))] * 25, [(each, H) for each in (A, B, C, D)]
    together = moves((1.0, *offers), *rest, mu=mu).sum(0)
    alone = moves(*((0.25, each) for each in offers), *rest, mu=mu).sum(0)
    assert together == pytest.approx([GAIN / 2 / (1 - mu)] * 4, rel=1e-3)
    assert alone == pytest.approx(together * 1.25**0.5, rel=1e-3)


def test_a_slow_learner_takes_nothing_from_the_step_of_a_fast_one():
    (alone,), (beside,) = moves((1.0, (A, H))), moves((1.0, (A, H), (B / 5, 2)))
    assert beside[0] == pytest.approx(alone[0], rel=0.01) and beside[1] > 0


def test_what_only_a_slow_learner_trains_still_moves():
    (move,) = moves((1.0, (ZERO, H), (B, 2)))
    assert move[1] == pytest.approx(1.5 * GAIN * (2 / 26) ** 0.5, rel=1e-3)


def test_a_merge_of_one_step_spends_one_step_of_the_momentum():
    full, short = (moves((1.0, (A, H)), (1.0, (ZERO, steps)))[1] for steps in (H, 1))
    assert short == pytest.approx(full / H, abs=1e-6)


def test_the_shared_progress_of_an_outage_counts_about_once_in_any_grouping():
    rest, long = [(1.0, (ZERO, H), (ZERO, H))] * 9, (A, 15 * H)
    together = moves(*rest, (1.0, long, long), *rest).sum(0)
    in_turn = moves(*rest, (0.5, long), (1.0, (A / 8, H), long), *rest).sum(0)
    assert 1 < together[0] < in_turn[0] < 1.25 * together[0]


def test_merges_that_are_always_slow_take_the_full_step():
    usual, slow = (moves(*[(1.0, (A, steps), (B, steps))] * 12)[-1] for steps in (H, 8 * H))
    assert slow == pytest.approx(usual, rel=1e-3)
