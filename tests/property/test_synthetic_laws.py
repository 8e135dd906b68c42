"""On any cluster, a synthetic tape is valid, complete and reproducible."""

from __future__ import annotations

import pytest
from hypothesis import given, reject, settings
from hypothesis import strategies as st

from decodiloco.config.availability import Availability
from decodiloco.errors import ConfigInvalid
from replay.goodput.settings import YEAR_SECONDS, Scenario
from replay.goodput.synthetic_cluster import SyntheticCluster
from replay.goodput.synthetic_tape import synthetic_records
from streams.events import LearnerLeft, RunClosed
from tests.support.goodput_scenarios import scenario
from tests.support.tape_queries import select_events
from tests.unit.goodput.test_synthetic_records import BATCH, CONTEXT, check_tape, opening

STEPS = 12
SECONDS = st.sampled_from((0.0, 0.3, 1.0, 4.0))


@st.composite
def clusters(draw: st.DrawFn) -> SyntheticCluster:
    """Up to three learners of mixed speed, with optional failures and extra learners."""
    speeds = draw(st.lists(st.sampled_from((0.5, 1.0, 1.7)), min_size=1, max_size=3))
    failures: Scenario | None = None
    if draw(st.booleans()):
        slices = draw(st.sampled_from((1, 2, 7)))
        failures = scenario(
            f"cluster.learners={len(speeds)}", f"cluster.chips={slices * len(speeds)}",
            "cluster.slice_chips=1", f"cluster.elastic={str(draw(st.booleans())).lower()}",
            f"failures.mtbi_years={slices * draw(st.sampled_from((15.0, 60.0))) / YEAR_SECONDS}",
            f"failures.return_seconds={draw(st.sampled_from((0.0, 5.0, 30.0)))}",
            f"failures.clock={draw(st.sampled_from(('executed', 'wall')))}",
            "costs.step_seconds=1", "costs.down_seconds=0.5", "costs.up_seconds=1",
            "costs.restart_seconds=1",
        )  # fmt: skip
    availability = draw(st.sampled_from((None, Availability(((4.0, 0.0), (3.0, 2.0), (1.5, 1.0))))))
    return SyntheticCluster(
        step_seconds=tuple(1.0 / speed for speed in speeds),
        upload_seconds=draw(SECONDS),
        fetch_seconds=draw(SECONDS),
        merge_seconds=draw(SECONDS),
        message_seconds=draw(st.sampled_from((0.0, 0.01, 0.2))),
        jitter=draw(st.sampled_from((0.0, 0.1))),
        answers_while_paused=draw(st.booleans()),
        failures=failures,
        availability=availability,
    )


@pytest.mark.long
@settings(max_examples=25, deadline=None)
@given(clusters(), st.data(), st.integers(0, 2**32))
def test_any_cluster_gives_a_valid_complete_and_reproducible_tape(cluster, data, seed):
    quorum = data.draw(st.integers(1, cluster.learners))
    run = opening(
        cluster.learners,
        STEPS,
        quorum=quorum,
        inner_steps=data.draw(st.sampled_from((1, 3, 6))),
        window={"step_seconds": 1.0, "upload_seconds": 0.5},
        times={"lost_seconds": data.draw(st.sampled_from((3.0, 20.0)))},
        adoption=data.draw(st.sampled_from(({}, {"carry": True}, {"alpha": 0.3}))),
    )
    try:
        records = synthetic_records(run, cluster, seed)
    except ConfigInvalid as error:  # incarnations too short to join, fetch and offer
        assert cluster.failures is not None and "does not finish" in str(error)
        reject()
    state = check_tape(records, run)

    assert state.closed is not None and not state.live_learners
    assert state.closed.tokens >= cluster.learners * STEPS * BATCH * CONTEXT
    assert len(select_events(records, RunClosed)) == 1
    finished = [left for left in select_events(records, LearnerLeft) if left.reason == "finished"]
    assert all(left.digest == state.closed.digest for left in finished)
    assert synthetic_records(run, cluster, seed)[-1].digest == records[-1].digest
