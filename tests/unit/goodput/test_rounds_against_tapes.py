"""The model of the rounds agrees with the real state machines under the same failures and lines."""

from dataclasses import replace
from statistics import fmean

import pytest

from replay.goodput.experiments import simulate_rounds
from replay.goodput.settings import DAY_SECONDS, Scenario
from replay.goodput.synthetic_cluster import cluster_of, lines_of
from replay.goodput.synthetic_tape import synthetic_records
from streams.events import DeltaOffered, FragmentMerged, RunClosing
from tests.support.goodput_scenarios import NO_FAILURES, scenario
from tests.support.line_runs import final_state, sized_opening

pytestmark = pytest.mark.long

FRAGMENTS, INNER_STEPS, PARAMETERS = 6, 12, 6_000_000
SMALL = ("cluster.learners=3", f"sync.fragments={FRAGMENTS}", f"sync.inner_steps={INNER_STEPS}")
FAILURES = "cluster.chips=900000"  # as many per learner as 8 have on 2.4 M chips
LINE = ("line.parameters=1e9", "line.down_mbits=200")  # 68 Mbit/s are a load of 1
ALL_SLOW = "all lines slow"
CASES = {
    "steady": (NO_FAILURES,),
    "failures": (FAILURES,),
    "failures, a quorum of all": (FAILURES, "sync.quorum=3"),
    "failures, one round at a time": (FAILURES, "sync.overlap=1"),
    "a line that keeps up": (NO_FAILURES, *LINE, "line.up_mbits=100", "line.learners=1"),
    "a line with a load of 1.2": (NO_FAILURES, *LINE, "line.up_mbits=57", "line.learners=1"),
    "one slow line": (NO_FAILURES, *LINE, "line.up_mbits=25", "line.learners=1"),
    ALL_SLOW: (NO_FAILURES, *LINE, "line.up_mbits=40"),
    "failures, one slow line": (FAILURES, *LINE, "line.up_mbits=25", "line.learners=1"),
}


def measure_tape(config: Scenario, merges_max: int) -> tuple[float, dict[str, float]]:
    """The seconds until the closing pass, and what the model reports, from a synthetic tape."""
    sync = config.sync
    opening = sized_opening(
        PARAMETERS,
        fragments=sync.fragments,
        inner_steps=sync.inner_steps,
        quorum=sync.quorum,
        learners_min=config.cluster.learners,
        window={"step_seconds": config.costs.step_seconds, "overlap": sync.overlap},
        adoption={"carry": sync.carry},
        adapt={"codecs": False},
        end={"merges": merges_max},
    )
    cluster = replace(cluster_of(config), lines=lines_of(config, PARAMETERS, 1.0))
    records = synthetic_records(opening, cluster, seed=0)
    records = records[: [type(each.event) for each in records].index(RunClosing)]
    offers = {each.position: each.event for each in records if isinstance(each.event, DeltaOffered)}
    weights = [
        [offers[at].tokens ** 2 / offers[at].inner_steps for at in each.event.contributions]
        for each in records
        if isinstance(each.event, FragmentMerged)
    ]
    learners = final_state(opening, records).learners.values()
    merged = sum(
        each.token_fates(at)["merged"] for each in learners for at in range(sync.fragments)
    )
    steps = sorted(each.learner_step for each in learners)[len(learners) // 2]
    return records[-1].time_seconds - records[0].time_seconds, {
        "merges": len(weights),
        "contributors": fmean(map(len, weights)),
        "effective": fmean(sum(each) ** 2 / sum(w * w for w in each) for each in weights),
        "steps_between_versions": steps * sync.fragments / len(weights),
        "merged": merged / (sync.fragments * sum(each.tokens_trained for each in learners)),
    }


def measure_model(config: Scenario, seconds: float) -> dict[str, float]:
    outcome = simulate_rounds(config, seconds / DAY_SECONDS, seed=0)
    return {
        "merges": outcome.merges,
        "contributors": outcome.contributors_mean,
        "effective": outcome.weights_effective,
        "steps_between_versions": outcome.steps_between_versions,
        "merged": outcome.tokens["merged"],
    }


@pytest.mark.parametrize(
    ("case", "carry"),
    [(case, "true") for case in CASES] + [(case, "false") for case in CASES if case != ALL_SLOW],
)
def test_the_model_reports_what_a_tape_shows(case, carry):
    config = scenario(*SMALL, *CASES[case], f"sync.carry={carry}")

    seconds, real = measure_tape(config, 120)

    found = measure_model(config, seconds)
    if case == ALL_SLOW:
        # Real learners drift apart and answer different rounds; those of the model stay in step.
        found, real = found["merged"], real["merged"]
    assert found == pytest.approx(real, rel=0.1, abs=0.07)
