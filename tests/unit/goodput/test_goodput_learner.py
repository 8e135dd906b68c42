"""The transitions of one simulated learner, driven by scripted random draws."""

from __future__ import annotations

import math

import pytest

from replay.goodput.experiments import simulate_histories
from replay.goodput.learner import LearnerHistory, return_delay_of, simulate_learner
from replay.goodput.settings import YEAR_SECONDS, Scenario
from tests.support.goodput_scenarios import scenario

FOREVER = 1.0 - 2.0**-53  # a draw that puts the next failure beyond any test
RETURN_60 = -math.expm1(-60.0 / 58.0)  # with c = 1 the delay is exponential with mean 58 s
WALL_CLOCK, NOT_ELASTIC = "failures.clock=wall", "cluster.elastic=false"


def gap(seconds: float) -> float:
    """The draw that schedules the next failure of `one_learner` after `seconds`."""
    return -math.expm1(-seconds / 100.0)


def one_learner(*settings: str) -> Scenario:
    """Ten slices of one chip, a failure of any of them every 100 s on average."""
    years = 10 * 100.0 / YEAR_SECONDS
    return scenario(
        "cluster.learners=1", "cluster.chips=10", "cluster.slice_chips=1",
        f"failures.mtbi_years={years}", "failures.return_c=1.0", *settings,
    )  # fmt: skip


def simulate(seconds: float, *settings: str, then=()) -> LearnerHistory:
    """A slice fails at 12 s and takes 60 s to recover. `then` has the draws that follow."""
    draws = iter([gap(12.0), RETURN_60, *then, *[FOREVER] * 1000])
    return simulate_learner(one_learner(*settings), 0, seconds, draws)


def spent(history: LearnerHistory) -> dict[str, float]:
    return {kind: round(seconds, 6) for kind, seconds in history.seconds.items() if seconds}


def test_a_failing_step_is_finished_and_kept_then_the_learner_shrinks_and_grows():
    history = simulate(200.0)

    # The failing step ends at 15 and scaling down at 24. The learner trains on 9 of 10 slices until
    # 79, the first step boundary after 15 + 60, and scales up until 97.
    assert spent(history) == {
        "useful": pytest.approx(15 + 55 * 0.9 + 103),
        "missing": pytest.approx(5.5),
        "down_scale": 9.0,
        "up_scale": 18.0,
    }
    assert history.intervals.begins == pytest.approx([0.0, 24.0, 97.0])
    assert history.intervals.ends == pytest.approx([15.0, 79.0, 200.0])
    assert history.intervals.shares == pytest.approx([1.0, 0.9, 1.0])
    assert history.failures == 1


def test_a_lost_failing_step_does_not_count_as_useful():
    history = simulate(30.0, 'costs.failing_step="lost"', "costs.detection_seconds=3")

    assert spent(history) == {
        "useful": pytest.approx(10.0 + 3.0 * 0.9),
        "missing": pytest.approx(0.3),
        "lost_step": 5.0,
        "detection": 3.0,
        "down_scale": 9.0,
    }


def test_without_elasticity_the_learner_waits_for_all_slices_and_restarts():
    assert spent(simulate(100.0, NOT_ELASTIC)) == {"useful": 22, "waiting": 60, "restart": 18}


def test_on_the_executed_clock_nothing_fails_while_the_learner_reconfigures():
    # The second failure follows 23 s of stepping: 8 s after the pause, in the step that ends at 34.
    history = simulate(40.0, then=[gap(11.0), FOREVER, RETURN_60])

    assert history.intervals.begins == pytest.approx([0.0, 24.0])
    assert history.intervals.ends == pytest.approx([15.0, 34.0])


def test_on_the_wall_clock_a_failure_restarts_the_reconfiguration():
    # The second failure comes at 20 s, 5 s into the pause; 0.99 hits an active slice.
    history = simulate(40.0, WALL_CLOCK, then=[gap(8.0), 0.99, RETURN_60])

    assert history.seconds["down_scale"] == pytest.approx(5.0 + 9.0)
    assert history.intervals.begins == pytest.approx([0.0, 29.0])
    assert history.intervals.shares == pytest.approx([1.0, 0.8])
    assert history.failures == 2


def test_a_failure_of_a_slice_that_is_already_down_costs_nothing():
    history = simulate(40.0, WALL_CLOCK, then=[gap(8.0), 0.05])

    assert history.failures == 1
    assert history.intervals.begins == pytest.approx([0.0, 24.0])


def test_a_failure_while_scaling_up_forces_a_scale_down():
    # Scaling up starts at 79, and the second failure comes at 85.
    history = simulate(100.0, WALL_CLOCK, then=[gap(73.0), 0.99, RETURN_60])

    assert history.seconds["up_scale"] == pytest.approx(6.0 + 6.0)
    assert history.seconds["down_scale"] == pytest.approx(9.0 + 9.0)
    assert history.intervals.ends[-1] == pytest.approx(79.0)


def test_without_elasticity_a_failure_by_the_wall_clock_prolongs_the_wait():
    # The restart begins at 75 and fails at 80. The slice recovers at 140; training resumes at 158.
    history = simulate(160.0, NOT_ELASTIC, WALL_CLOCK, then=[gap(68.0), RETURN_60])

    assert spent(history) == {"useful": 17, "waiting": 120, "restart": 5 + 18}


def test_a_learner_of_one_slice_waits_for_it():
    history = simulate(100.0, "cluster.chips=1", f"failures.mtbi_years={100.0 / YEAR_SECONDS}")

    assert spent(history) == {"useful": 15 + 7, "down_scale": 9, "waiting": 51, "up_scale": 18}


def test_a_slow_learner_takes_longer_steps():
    config = scenario("cluster.learners=2", "cluster.speeds=[1.0, 0.5]")
    assert [config.step_seconds(m) for m in range(3)] == [5.0, 10.0, 5.0]


def test_a_learner_does_not_step_while_all_its_slices_are_down():
    config = one_learner("failures.mtbi_years=1e-6", "failures.return_seconds=500")
    for history in simulate_histories(config, 5000.0, seed=0):
        assert all(0.0 < share <= 1.0 for share in history.intervals.shares)
        assert history.seconds["waiting"] > 0.0


@pytest.mark.parametrize(("a", "c"), [(1.0, 1.0), (1.0, 1.5), (2.0, 1.5), (0.5, 0.8), (40.0, 3.0)])
def test_the_return_delay_has_the_configured_mean(a, c):
    distribution = return_delay_of(58.0, a, c)
    count = 10_000
    mean = math.fsum(distribution.delay_seconds((n + 0.5) / count) for n in range(count)) / count
    assert mean == pytest.approx(58.0, rel=2e-3)
    assert distribution.delay_seconds(0.2) < distribution.delay_seconds(0.7)


def test_a_mean_of_zero_means_immediate_recovery():
    assert return_delay_of(0.0, 1.0, 1.5).delay_seconds(0.9) == 0.0


def test_a_huge_exponent_gives_a_finite_delay():
    assert math.isfinite(return_delay_of(58.0, 1e17, 1.5).delay_seconds(0.999999))
