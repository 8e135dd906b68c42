"""Synthetic tapes pass the same checks as real ones and reflect their cluster."""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
from collections import Counter

import pytest

from decodiloco.config.availability import Availability
from decodiloco.errors import ConfigInvalid
from decodiloco.merge.self_test import self_test
from decodiloco.protocol.snapshot import state_digest
from decodiloco.protocol.state import RunState
from replay.goodput.scavenging import extra_by_work
from replay.goodput.settings import Scenario, parse_scenario
from replay.goodput.synthetic_cluster import SyntheticCluster, big_steps_for, cluster_of
from replay.goodput.synthetic_tape import synthetic_records
from replay.invariants.checker import InvariantChecker
from replay.state.checked_fold import fold_checked
from replay.tape.synthetic_marker import SyntheticMarker
from replay.verify.event_checks import EventChecker
from streams.envelope import Envelope
from streams.events import (
    CheckpointWritten,
    DeltaOffered,
    FragmentMerged,
    LearnerJoined,
    LearnerLeft,
    LearnerLost,
    MessageRefused,
    RoundOpened,
    RunClosed,
)
from tests.support.reference_fold import ReferenceFold
from tests.support.syncer_driver import opening_of
from tests.support.tape_queries import select_events, select_records

BATCH, CONTEXT = 8, 128  # the defaults of a run
FRAGMENTS, STEPS = 3, 60


def opening(learners: int, steps: int = STEPS, **settings: object):
    defaults = {
        "inner_steps": 6,
        "learners_min": learners,
        "end": {"tokens": learners * steps * BATCH * CONTEXT},
        "merge": {"tokens_per_step_max": 2**24},
        "window": {"step_seconds": 5.0},
    }
    return opening_of(FRAGMENTS, **defaults | settings)


def failing(learners: int = 4, **overrides: dict[str, object]) -> Scenario:
    tables: dict[str, dict[str, object]] = {
        "cluster": {"learners": learners, "chips": 2_400_000},
        "sync": {"jitter": 0.05},
    }
    for name, values in overrides.items():
        tables[name] = {**tables.get(name, {}), **values}
    return parse_scenario([], tables)


# With one slice per learner, every failure is an outage.
ONE_SLICE = {"chips": 4, "slice_chips": 1}
OUTAGES = {"mtbi_years": 400.0 / 31_557_600.0}


def check_tape(records: list[Envelope], opened: object) -> RunState:
    """Checks all events and invariants, and returns the final state."""
    checker = EventChecker(self_test())
    invariants = InvariantChecker(opened)
    state = None
    for folded in fold_checked(records, opened, checker.check):
        invariants.check(folded.envelope)
        state = folded.after
    invariants.finish()
    assert state is not None
    checker.token_accounts(state)
    return state


CLUSTERS = {
    "calm": SyntheticCluster((5.0,) * 4),
    "alone": SyntheticCluster((5.0,), jitter=0.0),
    "unequal": SyntheticCluster((5.0, 6.1, 5.0, 6.1), jitter=0.1),
    "slow network": SyntheticCluster((5.0,) * 4, upload_seconds=12.0, fetch_seconds=12.0),
    "failing": cluster_of(failing()),
    "failing and answering": cluster_of(failing(sync={"answer_while_paused": True})),
    "by the wall clock": cluster_of(failing().with_clock("wall")),
    "with outages": cluster_of(failing(cluster=ONE_SLICE, failures=OUTAGES)),
    "not elastic": cluster_of(
        failing(cluster={"chips": 40_000, "elastic": False}, failures={"mtbi_years": 0.2})
    ),
    "scavenging": SyntheticCluster((5.0,) * 2, availability=extra_by_work(2.0, 2.0, 120.0)),
}


@pytest.mark.long
@pytest.mark.parametrize("name", CLUSTERS)
def test_a_synthetic_tape_is_what_a_syncer_would_have_written(name):
    cluster = CLUSTERS[name]
    opened = opening(cluster.learners)
    records = synthetic_records(opened, cluster, seed=5)

    state = check_tape(records, opened)
    assert state.closed is not None and not state.live_learners
    assert state.closed.tokens >= cluster.learners * STEPS * BATCH * CONTEXT
    marker = SyntheticMarker()
    for record in records:
        marker.observe(record)
    assert marker.claims == [True]
    for join in select_events(records, LearnerJoined):
        assert join.fingerprint.startswith("synthetic")


@pytest.mark.parametrize(
    "settings",
    [
        {"quorum": 4, "window": {"gamma": 0.0, "step_seconds": 5.0}},
        {"adoption": {"alpha": 0.5}},
        {"adoption": {"carry": True}},
        {"codecs": {"delta": "fp32"}, "merge": {"staleness_versions_max": 0}},
        {"regions": ["home", "away"], "end": {"steps": 20}},
    ],
)
def test_other_run_configs_give_valid_tapes(settings):
    opened = opening(4, **settings)
    state = check_tape(synthetic_records(opened, CLUSTERS["failing"], seed=1), opened)
    assert state.closed is not None


@pytest.mark.parametrize("carry", [False, True])
@pytest.mark.long
def test_the_reference_fold_agrees_at_every_event(carry):
    """Includes the end of the run, where learners adopt the final versions and leave."""
    opened = opening(4, adoption={"carry": carry})
    reference = ReferenceFold(opened)
    for folded in fold_checked(synthetic_records(opened, CLUSTERS["failing"], seed=1), opened):
        reference.apply(folded.envelope)
        assert reference.digest() == state_digest(folded.after), folded.envelope
    assert isinstance(folded.envelope.event, LearnerLeft)


@pytest.mark.long
def test_the_same_seed_gives_the_same_tape_in_any_process():
    code = (
        "from tests.unit.goodput.test_synthetic_records import *\n"
        "records = synthetic_records(opening(4), CLUSTERS['with outages'], seed=9)\n"
        "print(records[-1].digest.hex())"
    )
    local = synthetic_records(opening(4), CLUSTERS["with outages"], seed=9)
    other = synthetic_records(opening(4), CLUSTERS["with outages"], seed=10)
    env = {**os.environ, "PYTHONHASHSEED": "77", "OMP_NUM_THREADS": "1"}
    output = subprocess.check_output([sys.executable, "-c", code], env=env, text=True, timeout=60)
    assert output.strip() == local[-1].digest.hex() != other[-1].digest.hex()


def test_after_an_outage_a_learner_is_lost_and_rejoins_with_optimizer_state():
    opened = opening(4, steps=150, training={"checkpoint_steps": 6})
    records = synthetic_records(opened, CLUSTERS["with outages"], seed=2)

    lost = select_events(records, LearnerLost)
    rejoins = [join for join in select_events(records, LearnerJoined) if join.learner_step]
    assert rejoins and {join.moments.source for join in rejoins} <= {"own", "borrowed"}
    assert {event.silent_seconds for event in lost} == {opened.run.times.lost_seconds}
    check_tape(records, opened)


def test_reconfiguring_does_not_start_a_new_incarnation():
    records = synthetic_records(opening(4), CLUSTERS["failing"], seed=5)
    assert len(select_events(records, LearnerJoined)) == 4
    assert not select_events(records, LearnerLost)


def test_pauses_of_learners_do_not_slow_the_rounds():
    cluster = cluster_of(failing(cluster={"chips": 1_200_000}))
    records = synthetic_records(opening(4, steps=120), cluster, seed=5)

    paces = [event.pace_seconds for event in select_events(records, RoundOpened)]

    assert statistics.median(paces) == pytest.approx(2 * 5.0, rel=0.1)


def test_extra_learners_leave_as_preempted_and_rejoin():
    records = synthetic_records(opening(2, steps=100), CLUSTERS["scavenging"], seed=0)
    left = select_events(records, LearnerLeft)
    assert {event.learner for event in left if event.reason == "preempted"} == {"x00", "x01"}
    joins = Counter(join.learner for join in select_events(records, LearnerJoined))
    assert joins["x00"] >= 2 and joins["l00"] == 1


def test_learners_get_patches_and_keep_most_checkpoints_on_their_disks():
    records = synthetic_records(
        opening(2, codecs={"delta": "q4"}), SyntheticCluster((5.0, 5.0)), seed=0
    )

    traffic = select_events(records, LearnerLeft)[0].traffic
    patches = [merge.patch.bytes for merge in select_events(records, FragmentMerged)]
    assert sum(patches[:-FRAGMENTS]) <= traffic.patches_down <= sum(patches)
    assert select_events(records, CheckpointWritten)
    assert 10 * traffic.checkpoints_up <= traffic.deltas_up


def test_a_join_just_after_the_run_closes_is_refused():
    uploads = {"checkpoint_steps": 3}  # the times below fit a learner that leaves after an upload
    opened = opening(1, 12, inner_steps=3, times={"lost_seconds": 3.0}, training=uploads)
    availability = Availability(((5.0, 0.0), (3.0, 2.0), (1.5, 1.0)))
    cluster = SyntheticCluster((1.0,), 0.3, 1.0, 1.0, 0.01, jitter=0.0, availability=availability)
    records = synthetic_records(opened, cluster, seed=0)
    check_tape(records, opened)
    assert select_events(records, MessageRefused)


@pytest.mark.long
def test_a_run_that_never_finishes_is_refused():
    cluster = {"chips": 2, "slice_chips": 1, "learners": 2, "elastic": False}
    scenario = failing(2, cluster=cluster, failures={"mtbi_years": 0.5 / 31_557_600.0})
    with pytest.raises(ConfigInvalid, match="does not finish"):
        synthetic_records(opening(2, 20, quorum=2), cluster_of(scenario), seed=0)


@pytest.mark.long
def test_scavenging_takes_the_time_that_the_paper_reports():
    def seconds(cluster: SyntheticCluster) -> float:
        records = synthetic_records(opening(2, steps=200), cluster, seed=0)
        (closed,) = select_records(records, RunClosed)
        return closed.time_seconds - records[0].time_seconds

    availability = extra_by_work(2.0, 2.0, 250.0)
    calm, extra = (
        SyntheticCluster((5.0,) * 2),
        SyntheticCluster((5.0,) * 2, availability=availability),
    )
    assert seconds(extra) / seconds(calm) == pytest.approx(0.5 + 0.5 / 2.0, abs=0.06)


def test_tokens_are_whole_sequences_and_fewer_with_lost_slices():
    scenario = failing(
        cluster={"chips": 16, "slice_chips": 1}, failures={"mtbi_years": 2e3 / 31_557_600.0}
    )
    records = synthetic_records(opening(4, steps=100), cluster_of(scenario), seed=4)
    offers = select_events(records, DeltaOffered)
    sizes = {offer.tokens / CONTEXT / offer.inner_steps for offer in offers}

    assert all(offer.tokens % CONTEXT == 0 for offer in offers)
    assert max(sizes) == BATCH and min(sizes) < BATCH
    calm = synthetic_records(opening(4), CLUSTERS["calm"], seed=4)
    for offer in select_events(calm, DeltaOffered):
        assert offer.tokens == BATCH * CONTEXT * offer.inner_steps


@pytest.mark.long
def test_goodput_on_the_tape_is_that_of_the_model():
    opened = opening(8, steps=300)
    cluster = cluster_of(failing(8, sync={"jitter": 0.0}))
    records = synthetic_records(opened, cluster, seed=0)
    (closed,) = select_records(records, RunClosed)

    seconds = closed.time_seconds - records[0].time_seconds
    ideal_tokens = 8 * BATCH * CONTEXT * seconds / 5.0
    assert closed.event.tokens / ideal_tokens == pytest.approx(0.81, abs=0.03)


@pytest.mark.long
def test_the_scale_keeps_goodput_and_sets_the_number_of_failures():
    scenario = failing(4, cluster=ONE_SLICE, failures={"mtbi_years": 2000.0 / 31_557_600.0})
    rejoins = {}
    for failures in (6.0, 24.0):
        cluster = cluster_of(scenario, big_steps_for(scenario, failures, STEPS))
        tapes = [synthetic_records(opening(4), cluster, seed) for seed in range(4)]
        joins = [sum(isinstance(e.event, LearnerJoined) for e in records) for records in tapes]
        rejoins[failures] = sum(joins) / len(joins) - 4
    assert rejoins[6.0] == pytest.approx(6.0, abs=3.0)
    assert rejoins[24.0] == pytest.approx(24.0, abs=8.0)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"end": {}}, "has no end"),
        ({"quorum": 5}, "lower run.quorum"),
        ({"learners_min": 5}, "lower run.quorum and run.learners_min"),
    ],
)
def test_a_run_that_does_not_fit_the_cluster_is_refused(settings, message):
    with pytest.raises(ConfigInvalid, match=message):
        synthetic_records(opening(4, **settings), CLUSTERS["calm"], seed=0)


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("costs.failing_step=lost", "always kept"),
        ("sync.syncer_mtbf_hours=1", "no syncer fails"),
        ("sync.run_on_seconds=10", "never wait"),
    ],
)
def test_settings_that_a_tape_cannot_represent_are_refused(setting, message):
    with pytest.raises(ConfigInvalid, match=message):
        cluster_of(parse_scenario([setting], {}))
