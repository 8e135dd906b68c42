"""Properties of the goodput model, and its agreement with formulas and published figures."""

from __future__ import annotations

import math
import subprocess
import sys
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decodiloco.process.progress import ignore_progress
from replay.goodput import draws
from replay.goodput.bandwidth import gigabits_needed, traffics
from replay.goodput.baselines import (
    CheckpointedJob,
    daly_efficiency,
    known_jobs,
    simulate_job,
    young_interval_seconds,
)
from replay.goodput.experiments import (
    RunLength,
    compare_with_paper,
    simulate_cell,
    simulate_histories,
    simulate_rounds,
    simulate_table,
)
from replay.goodput.learner import summarize_learners
from replay.goodput.paper import TABLE_13, UTILISATIONS
from replay.goodput.settings import YEAR_SECONDS, Scenario
from tests.support.goodput_formulas import utilisation_at
from tests.support.goodput_scenarios import NO_FAILURES, digest, outcome, scenario

DAY = 86_400.0
DIGEST = "from tests.support.goodput_scenarios import digest; print(digest())"


@pytest.mark.long
def test_the_defaults_reproduce_all_sixty_figures_of_table_1():
    cells = list(simulate_table(Scenario(), ["executed"], RunLength(1.0, 3), ignore_progress))
    errors = compare_with_paper(cells)
    assert len(cells) == 30
    assert errors.mean <= 1.5
    assert errors.largest <= 5.0


@pytest.mark.parametrize(("rate", "points"), [(0.06, 0.6), (0.13, 0.6), (0.25, 1.5)])
def test_the_closed_form_holds_when_failures_are_rare(rate, points):
    """goodput = 1/(1 + (N/M)(d + u)/MTBI)."""
    config = scenario("cluster.learners=1")
    chips = round(rate * YEAR_SECONDS / (config.costs.down_seconds + config.costs.up_seconds))
    cell = simulate_cell(config.with_cluster(1, True, chips), RunLength(2.0, 4))
    assert cell.goodput == pytest.approx(100 / (1 + rate), abs=points)


@pytest.mark.parametrize("factor", [2, 4, 8])
@pytest.mark.long
def test_goodput_depends_only_on_chips_per_learner(factor):
    one = simulate_cell(scenario().with_cluster(1, True, 300_000), RunLength(2.0, 4))
    more = simulate_cell(scenario().with_cluster(factor, True, factor * 300_000), RunLength(2.0, 4))
    assert one.goodput == pytest.approx(more.goodput, abs=0.5)


@pytest.mark.parametrize("index", range(5))
def test_checkpointed_jobs_agree_with_daly_within_a_point(index):
    job = list(known_jobs().values())[index]
    shares = simulate_job(job, 40_000, draws.uniforms(0, draws.CHECKPOINTS, index))
    assert 100 * shares["useful"] == pytest.approx(100 * daly_efficiency(job), abs=1.0)
    assert math.fsum(shares.values()) == pytest.approx(1)


@pytest.mark.parametrize(
    ("gpus", "lost_minutes", "percent"), [(16_384, 18.6, 90.0), (9_600, 9.5, 97.0)]
)
def test_goodput_matches_the_reports_of_llama_3_and_byte_robust(gpus, lost_minutes, percent):
    """A GPU fails every 5.8 years, and each failure stops the whole job for `lost_minutes`."""
    config = scenario(
        "cluster.learners=1", "cluster.elastic=false", f"cluster.chips={gpus}",
        'failures.clock="wall"', "failures.mtbi_years=5.8", "failures.return_seconds=0",
        f"costs.restart_seconds={60 * lost_minutes}",
    )  # fmt: skip
    assert simulate_cell(config, RunLength(2000.0, 1)).goodput == pytest.approx(percent, abs=1.0)


def test_without_failures_all_time_is_useful():
    result = outcome(scenario(NO_FAILURES), DAY)
    assert result.goodput == pytest.approx(1)
    assert result.up_at_least == pytest.approx([1.0] * 9)


scenarios = st.builds(
    lambda chips, learners, elastic, clock, kept, detection, seconds: scenario(
        f"cluster.chips={chips}", f"cluster.learners={learners}",
        f"cluster.elastic={str(elastic).lower()}", f"failures.clock={clock}",
        f"costs.failing_step={kept}", f"costs.detection_seconds={detection}",
        f"failures.return_seconds={seconds}", "cluster.speeds=[1.0, 0.8, 1.3]",
    ),
    chips=st.integers(1, 3_000_000),
    learners=st.integers(1, 6),
    elastic=st.booleans(),
    clock=st.sampled_from(["executed", "wall"]),
    kept=st.sampled_from(["kept", "lost"]),
    detection=st.sampled_from([0, 4]),
    seconds=st.sampled_from([0, 15, 58, 3600]),
)  # fmt: skip


@settings(max_examples=60, deadline=None)
@given(config=scenarios, seed=st.integers(0, 2**32))
def test_time_classes_add_up_and_uptime_is_at_least_goodput(config, seed):
    seconds = 4000.0
    histories = simulate_histories(config, seconds, seed)
    for history in histories:
        assert math.fsum(history.seconds.values()) == pytest.approx(seconds)
        assert all(spent >= -1e-9 for spent in history.seconds.values())
        begins, ends = history.intervals.begins, history.intervals.ends
        assert all(begin < end for begin, end in zip(begins, ends, strict=True))
        assert all(end <= begin for end, begin in zip(ends, begins[1:], strict=False))
    together = summarize_learners(histories, seconds)
    assert together.uptime >= together.goodput - 1e-9
    shares = together.up_at_least
    assert all(more <= less + 1e-9 for less, more in pairwise(shares))
    assert shares[0] == 1.0


@settings(max_examples=25, deadline=None)
@given(
    config=scenarios,
    jitter=st.sampled_from([0.0, 0.4]),
    upload=st.sampled_from([0.5, 7.0, 23.0]),
    overlap=st.integers(1, 6),
    paused=st.booleans(),
)
def test_token_shares_sum_to_one_for_any_round_settings(config, jitter, upload, overlap, paused):
    sync = config.sync.model_copy(
        update={
            "jitter": jitter, "upload_seconds": upload, "overlap": overlap, "fragments": 6,
            "answer_while_paused": paused, "run_on_seconds": 60.0,
        }
    )  # fmt: skip

    outcome = simulate_rounds(config.model_copy(update={"sync": sync}), 3000.0 / DAY, seed=1)

    total = math.fsum(outcome.tokens.values())
    assert total == pytest.approx(1.0) or (total == 0.0 and outcome.merges == 0)
    assert all(share >= -1e-9 for share in outcome.tokens.values())
    assert 0 <= outcome.opened - outcome.merges <= overlap
    assert outcome.contributors[0] == 0


@pytest.mark.parametrize("hash_seed", ["0", "1", "77"])
@pytest.mark.long
def test_a_seed_gives_the_same_histories_in_any_process(hash_seed):
    env = {"PYTHONHASHSEED": hash_seed, "PATH": ""}
    output = subprocess.check_output([sys.executable, "-c", DIGEST], text=True, timeout=60, env=env)
    assert output.strip() == digest()


def test_each_learner_has_its_own_random_stream():
    """Adding learners does not change the histories of the existing ones."""
    four = simulate_histories(scenario("cluster.chips=1200000", "cluster.learners=4"), 2e4, 0)
    eight = simulate_histories(scenario("cluster.chips=2400000", "cluster.learners=8"), 2e4, 0)
    assert four == eight[:4]


def test_simulation_cost_scales_with_failures_not_chips():
    few = scenario("cluster.chips=2400", "failures.mtbi_years=0.001", "cluster.slice_chips=3")
    many = scenario("cluster.chips=2400000", "failures.mtbi_years=1", "cluster.slice_chips=3000")
    pairs = zip(simulate_histories(few, 2e4, 0), simulate_histories(many, 2e4, 0), strict=True)
    assert all(small.failures == large.failures for small, large in pairs)


def test_the_wall_clock_lowers_goodput_most_for_a_single_learner():
    length = RunLength(0.5, 2)
    goodput = {
        (learners, clock): simulate_cell(
            scenario(f"failures.clock={clock}").with_cluster(learners, True, 1_200_000), length
        ).goodput
        for learners in (1, 8)
        for clock in ("executed", "wall")
    }
    assert goodput[1, "wall"] < goodput[1, "executed"] - 15
    assert goodput[8, "executed"] - 2.5 < goodput[8, "wall"] < goodput[8, "executed"]


@given(
    traffic=st.sampled_from(traffics()),
    utilisation=st.floats(0.05, 0.995),
    step_seconds=st.floats(0.1, 60),
    sites=st.integers(2, 64),
)
def test_bandwidth_and_utilisation_are_inverses(traffic, utilisation, step_seconds, sites):
    needed = gigabits_needed(traffic, utilisation, step_seconds, sites)
    assert utilisation_at(traffic, needed, step_seconds, sites) == pytest.approx(utilisation)


def test_bandwidth_is_near_table_13_except_data_parallel_at_99_percent():
    ratios = [
        gigabits_needed(traffic, utilisation, step_seconds, sites) / paper
        for (step_seconds, sites), methods in TABLE_13.items()
        for index, (traffic, published) in enumerate(zip(traffics(), methods, strict=True))
        for utilisation, paper in zip(UTILISATIONS, published, strict=True)
        if index or utilisation < 0.99
    ]
    off = [abs(ratio - 1) for ratio in ratios]
    assert len(ratios) == 56
    assert sum(off) / len(off) < 0.03
    assert max(off) < 0.1


@given(mtbf=st.floats(600, 1e6), save=st.floats(0.1, 100))
def test_youngs_interval_is_near_the_best_of_dalys_formula(mtbf, save):
    best = young_interval_seconds(mtbf, save)
    efficiency = daly_efficiency(CheckpointedJob(mtbf, best, save, 0.0))
    for factor in (0.4, 2.5):
        assert daly_efficiency(CheckpointedJob(mtbf, best * factor, save, 0.0)) < efficiency
