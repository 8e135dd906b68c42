"""Merge rounds, the barrier and syncer outages in the goodput model."""

from __future__ import annotations

import math
from itertools import repeat

import pytest

from decodiloco.merge.rules import token_weight
from replay.goodput import draws
from replay.goodput.baselines import Timeline
from replay.goodput.experiments import simulate_barrier, simulate_rounds
from replay.goodput.learner import SteppingIntervals
from replay.goodput.rounds import RoundsOutcome, _draw_outages
from replay.goodput.rounds_learner import RoundsLearner
from replay.goodput.settings import DAY_SECONDS, Scenario
from tests.support.goodput_formulas import QUORUM_ALL_GOODPUT, QUORUM_ONE_GOODPUT
from tests.support.goodput_scenarios import NO_FAILURES, scenario

OVERWRITE = "sync.carry=false"


def rounds(config: Scenario) -> RoundsOutcome:
    return simulate_rounds(config, days=0.05, seed=0)


def test_without_failures_all_learners_merge_every_h_steps():
    outcome = rounds(scenario(NO_FAILURES))

    assert outcome.contributors[8] == outcome.merges
    assert outcome.steps_between_versions == pytest.approx(24, rel=0.01)
    assert outcome.weights_effective == pytest.approx(8, abs=0.01)
    assert outcome.tokens["left_out"] == 0.0
    assert outcome.syncer_wait == 0.0


def test_what_is_trained_between_copy_and_adoption_is_overwritten():
    """A fetch that takes n more steps overwrites another n/H of the work."""
    quick = rounds(scenario(NO_FAILURES, OVERWRITE))
    slow = rounds(scenario(NO_FAILURES, OVERWRITE, "sync.fetch_seconds=16"))

    more = slow.tokens["overwritten"] - quick.tokens["overwritten"]
    assert more == pytest.approx(3 / 24, abs=0.01)


def test_learners_that_reconfigure_are_left_out_unless_their_hosts_answer():
    silent = rounds(scenario("cluster.chips=2400000", OVERWRITE))
    answering = rounds(
        scenario("cluster.chips=2400000", OVERWRITE, "sync.answer_while_paused=true")
    )

    assert silent.tokens["left_out"] == pytest.approx(0.14, abs=0.02)
    assert answering.tokens["left_out"] == 0.0
    assert answering.contributors_mean == pytest.approx(8.0)


def test_a_quorum_of_all_makes_rounds_rarer_but_nobody_waits():
    outcome = rounds(scenario("cluster.chips=2400000", "sync.quorum=8", "sync.overlap=2"))

    assert outcome.contributors[8] == outcome.merges
    assert outcome.steps_between_versions > 30
    assert outcome.syncer_wait == 0.0


def test_no_merge_has_fewer_than_its_quorum():
    outcome = rounds(scenario("cluster.chips=2400000", "sync.quorum=4", "sync.jitter=0.3"))
    assert sum(outcome.contributors[:4]) == 0
    assert outcome.merges == sum(outcome.contributors)


def test_a_slow_learner_counts_less_by_weight():
    outcome = rounds(scenario(NO_FAILURES, "cluster.speeds=[1.0, 0.25]"))
    assert outcome.contributors_mean == pytest.approx(8, abs=0.05)
    # weights are tokens x tokens per step: 1 and 1/4, four of each
    assert outcome.weights_effective == pytest.approx(5 * 5 / 4.25, rel=0.06)


def test_without_a_grace_window_the_quorum_alone_closes_the_round():
    with_grace = rounds(scenario(NO_FAILURES, "cluster.speeds=[1.0, 0.2]", "sync.jitter=0.2"))
    no_grace = rounds(
        scenario(NO_FAILURES, "cluster.speeds=[1.0, 0.2]", "sync.jitter=0.2", "sync.gamma=0")
    )
    assert no_grace.contributors_mean <= with_grace.contributors_mean


@pytest.mark.long
@pytest.mark.parametrize(("run_on_seconds", "costs"), [(10, True), (600, False)])
def test_a_syncer_outage_costs_the_time_beyond_run_on_seconds(run_on_seconds, costs):
    """24 h between failures, 300 s without a syncer: 0.33 % with 10 s of run-on, else nothing."""
    config = scenario(
        NO_FAILURES, "cluster.learners=2", "sync.syncer_mtbf_hours=24", "sync.failover_seconds=300",
        f"sync.run_on_seconds={run_on_seconds}",
    )  # fmt: skip
    seconds = 4 * DAY_SECONDS
    drawn = _draw_outages(24.0, 300.0, seconds, draws.uniforms(0, draws.SYNCER))
    outages = sum(end < seconds for _, end in drawn)
    assert outages

    outcome = simulate_rounds(config, days=4, seed=0)

    expected = outages * 290.0 / seconds if costs else 0.0
    assert outcome.syncer_wait == pytest.approx(expected, rel=0.06)
    assert outcome.merges > 0.97 * seconds / 5.0


def test_a_merge_interrupted_by_an_outage_is_retried():
    settings = NO_FAILURES, "sync.merge_seconds=4", "sync.overlap=6"
    outcome = rounds(scenario(*settings, "sync.syncer_mtbf_hours=0.05", "sync.failover_seconds=20"))
    quiet = rounds(scenario(*settings))
    assert 0.7 * quiet.merges < outcome.merges < quiet.merges


@pytest.mark.parametrize(("quorum", "goodput"), [(1, 81.0), (4, 78.0), (6, 73.0), (8, 64.0)])
@pytest.mark.long
def test_goodput_with_a_barrier_falls_as_the_quorum_grows(quorum, goodput):
    """Figures of a separate prototype: 2.4 M chips, the K fastest of 8, H = 24."""
    config = scenario("cluster.chips=2400000", f"sync.quorum={quorum}")

    outcome = simulate_barrier(config, 1e5 / DAY_SECONDS, seed=0)

    assert 100 * outcome.goodput == pytest.approx(goodput, abs=1.0)


@pytest.mark.parametrize(("quorum", "paper"), [(8, QUORUM_ALL_GOODPUT), (1, QUORUM_ONE_GOODPUT)])
def test_unequal_learners_at_a_barrier_are_near_table_5(quorum, paper):
    """Half of the learners 18 % slower, 10 % variance, a barrier each step."""
    config = scenario(
        NO_FAILURES, "cluster.speeds=[1.0, 0.82]", "sync.jitter=0.1", "sync.inner_steps=1",
        f"sync.quorum={quorum}",
    )  # fmt: skip

    outcome = simulate_barrier(config, 5000.0 / DAY_SECONDS, seed=0)

    assert 100 * outcome.goodput == pytest.approx(paper, abs=2.5)
    assert outcome.goodput + outcome.quorum_wait == pytest.approx(1.0)


def test_a_timeline_converts_between_time_and_stepping_time():
    timeline = Timeline(SteppingIntervals([0.0, 20.0], [10.0, 50.0], [1.0, 0.5]))

    times = (0.0, 5.0, 15.0, 20.0, 30.0, 60.0)
    assert [timeline.stepped_until(time) for time in times] == [0, 5, 10, 10, 20, 40]
    assert timeline.worked_until(30.0) == 15.0
    assert [timeline.time_after_steps(seconds) for seconds in (5.0, 20.0, 40.0)] == [
        5.0,
        30.0,
        50.0,
    ]
    assert timeline.time_after_steps(41.0) == math.inf
    assert Timeline(SteppingIntervals([], [], [])).stepped_until(3.0) == 0.0


def test_deltas_have_the_weights_of_the_default_step():
    """Half the slices give half the weight, where the paper's weights give a quarter."""
    intervals = SteppingIntervals([0.0], [1e9], [0.5])
    learner = RoundsLearner(intervals, scenario(NO_FAILURES), 0, repeat(0.5))
    for _ in range(16):
        learner.finish_step(learner.next_boundary(0.0))
    [(number, end)] = learner.begin_uploads(0.0, [0])
    learner.finish_upload(end, 0)

    assert learner.merge(number) == token_weight(8, 16, cycle_steps=24) == 8
