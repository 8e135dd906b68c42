"""Step schedules: pauses, shares of active slices and incarnations."""

from __future__ import annotations

import math

import pytest

from benchmarks.study.data_parallel import data_parallel_steps
from decodiloco.config.availability import Availability
from replay.goodput import draws
from replay.goodput.learner import LearnerHistory, SteppingIntervals, simulate_learner
from replay.goodput.settings import parse_scenario
from replay.goodput.step_schedule import (
    Lifetime,
    StepSchedule,
    from_availability,
    uninterrupted,
    with_failures,
)
from replay.goodput.synthetic_learner import batch_with_share

PAUSED = StepSchedule(
    SteppingIntervals([0.0, 30.0, 40.0], [20.0, 40.0, 60.0], [1.0, 0.5, 1.0]),
    [Lifetime(0.0, math.inf, "never")],
)


def test_an_interrupted_step_resumes_after_the_pause():
    assert PAUSED.step_end(0.0, 5.0) == 5.0
    assert PAUSED.step_end(18.0, 5.0) == 33.0
    assert PAUSED.step_end(25.0, 5.0) == 35.0
    assert PAUSED.step_end(58.0, 5.0) == math.inf


def test_a_step_that_ends_as_a_pause_begins_is_done_before_it():
    assert PAUSED.step_end(15.0, 5.0) == 20.0


def test_the_share_of_slices_ignores_pauses():
    assert PAUSED.share_between(0.0, 20.0) == 1.0
    assert PAUSED.share_between(30.0, 40.0) == 0.5
    assert PAUSED.share_between(18.0, 32.0) == pytest.approx((2.0 + 1.0) / 4.0)
    assert PAUSED.share_between(20.0, 30.0) == 1.0


def test_a_learner_resumes_after_every_pause_but_the_last():
    assert [PAUSED.resumes_at(time) for time in (5.0, 20.0, 35.0)] == [5.0, 30.0, 35.0]
    assert PAUSED.resumes_at(60.0) == math.inf
    assert uninterrupted().resumes_at(1e9) == 1e9


def test_an_outage_ends_an_incarnation_and_a_reconfiguration_does_not():
    intervals = SteppingIntervals([0.0, 15.0, 50.0], [10.0, 30.0, 60.0], [1.0, 0.5, 1.0])
    schedule = with_failures(LearnerHistory({}, intervals, 2, [35.0]))
    assert schedule.lifetimes == (Lifetime(0.0, 30.0, "killed"), Lifetime(50.0, math.inf, "never"))


def test_a_non_elastic_learner_restarts_after_each_failure():
    tables = {"cluster": {"elastic": False, "learners": 1, "chips": 100_000}}
    scenario = parse_scenario([], tables)
    history = simulate_learner(scenario, 0, 20_000.0, draws.uniforms(1, draws.LEARNER))
    killed = [span for span in with_failures(history).lifetimes if span.ends == "killed"]
    assert len(killed) == pytest.approx(history.failures, abs=0.1 * history.failures)


def test_extra_learners_come_and_go_with_the_availability():
    availability = Availability(((10.0, 0.0), (5.0, 2.0), (5.0, 1.0)))
    first, second = from_availability(availability, 40.0)
    assert first.lifetimes == (Lifetime(10.0, 20.0, "preempted"), Lifetime(30.0, 40.0, "preempted"))
    assert second.lifetimes == (
        Lifetime(10.0, 15.0, "preempted"),
        Lifetime(30.0, 35.0, "preempted"),
    )
    assert second.step_end(10.0, 4.0) == 14.0


def test_a_batch_shrinks_with_its_slices_to_one_sequence_at_least():
    assert [batch_with_share(8, share) for share in (1.0, 0.9, 0.5, 0.01)] == [8, 7, 4, 1]


def test_the_duration_of_a_data_parallel_job_matches_its_goodput():
    scenario = parse_scenario([], {"cluster": {"chips": 1_200_000}})
    job = data_parallel_steps(scenario, 32, 32 * 4000, seed=3)
    calm = data_parallel_steps(scenario, 32, 32 * 100 + 5, seed=3, failing=False)

    assert sum(job.sequences) == 32 * 4000
    assert 4000 * scenario.costs.step_seconds / job.seconds == pytest.approx(0.56, abs=0.04)
    assert calm.sequences == (32,) * 100 + (5,)
    assert calm.seconds == pytest.approx(101 * scenario.costs.step_seconds)


def test_the_batch_of_data_parallelism_shrinks_with_large_slices():
    tables = {"cluster": {"chips": 65_536, "slice_chips": 16_384}, "failures": {"mtbi_years": 0.1}}
    job = data_parallel_steps(parse_scenario([], tables), 8, 8 * 2000, seed=0)
    assert set(job.sequences) >= {8, 6}
