"""The inner learning rate on the run's clock."""

import itertools

import pytest

from decodiloco.config import EndConfig, RunConfig, TrainingConfig
from decodiloco.config.rate_schedule import learning_rate, lr_fraction, progress, ramp_values
from decodiloco.config.resolving import with_values

PEAK = 1e-3


def run(**ends: int) -> RunConfig:
    training = TrainingConfig(lr=PEAK, warmup_share=0.1)
    return RunConfig(name="r", fragments=5, end=EndConfig(**ends), training=training)


@pytest.mark.parametrize(
    ("ends", "step", "tokens", "done"),
    [
        ({}, 100, 100, None),
        ({"steps": 200}, 50, 10**9, 0.25),
        ({"tokens": 400}, 10**9, 100, 0.25),
        ({"steps": 200, "tokens": 400}, 50, 300, 0.75),
        ({"steps": 200}, 205, 0, 1.0),
    ],
)
def test_progress_is_that_of_the_nearer_end(ends, step, tokens, done):
    assert progress(EndConfig(**ends), step, tokens) == done


@pytest.mark.parametrize(
    ("done", "share"), [(0.0, 0.1), (0.05, 0.55), (0.1, 1.0), (0.55, 0.55), (1.0, 0.1)]
)
def test_the_rate_warms_up_from_a_tenth_and_falls_back_to_it(done, share):
    assert lr_fraction(done, 0.1) == pytest.approx(share)


def test_the_rate_never_jumps():
    shares = [lr_fraction(index / 1000, 0.1) for index in range(1001)]

    assert max(abs(b - a) for a, b in itertools.pairwise(shares)) < 0.01


@pytest.mark.parametrize(("warmup", "first", "last"), [(0.0, 1.0, 0.1), (1.0, 0.1, 1.0)])
def test_a_run_may_be_all_warm_up_or_none(warmup, first, last):
    assert (lr_fraction(0.0, warmup), lr_fraction(1.0, warmup)) == pytest.approx((first, last))


def test_a_learner_has_a_rate_before_the_first_merge():
    assert learning_rate(run(steps=100), 0, 0) == pytest.approx(0.1 * PEAK)


def test_the_rate_follows_the_runs_tokens():
    assert learning_rate(run(tokens=1000), 3, 100) == pytest.approx(PEAK)
    assert learning_rate(run(tokens=1000), 3, 1000) == pytest.approx(0.1 * PEAK)


def test_a_run_without_an_end_keeps_its_peak_after_four_versions():
    rates = [learning_rate(run(), step, 0) for step in (0, 10, 20, 10**6)]

    assert rates == pytest.approx([0.1 * PEAK, 0.55 * PEAK, PEAK, PEAK])


def test_the_linear_schedule_falls_to_a_hundredth():
    shares = [lr_fraction(done, 0.2, "linear") for done in (0.0, 0.2, 0.6, 1.0)]
    assert shares == pytest.approx([0.1, 1.0, 0.505, 0.01])


def test_wsd_keeps_the_peak_until_its_decay():
    shares = [lr_fraction(done, 0.1, "wsd", 0.2) for done in (0, 0.1, 0.5, 0.8, 0.9, 1)]
    assert shares == pytest.approx([0.1, 1, 1, 1, 0.505, 0.01])


@pytest.mark.parametrize("end", [{}, {"merges": 520}, {"merges": 50_000}, {"tokens": 10**6}])
def test_a_changed_end_leads_the_rate_on_to_the_new_schedule(end):
    def run_of(end):
        return RunConfig(name="a", fragments=4, end=end, training={"schedule": "linear"})

    old, plain = run_of({"merges": 1000}), run_of(end)

    new = with_values(plain, ramp_values(old, 500, 500_000))

    assert learning_rate(new, 500, 500_000) == pytest.approx(learning_rate(old, 500, 500_000), 1e-3)
    assert learning_rate(new, 10**4, 10**6) == pytest.approx(learning_rate(plain, 10**4, 10**6))
