"""Leaving a run early, with and without a syncer."""

import pytest
from structlog.testing import capture_logs

from decodiloco.errors import Orphaned
from decodiloco.learner import leaving, transport
from streams.events import CheckpointStored, LearnerJoined, LearnerLeft
from tests.support.builders import round_opened
from tests.support.learner_cluster import NO_CHECKPOINTS, ORPHAN_SOON, MemoryCluster


@pytest.fixture
def short_waits(monkeypatch):
    """Shortens the waits for a syncer that is not running."""
    monkeypatch.setattr(transport, "LAST_MESSAGE_SECONDS", 0.05)
    monkeypatch.setattr(leaving, "LEAVE_RECORDED_SECONDS_MAX", 0.05)


def rejoin(cluster):
    """Joins again; returns the checkpoint, the leave and the second join, in the tape's order."""
    cluster.join().session.close()
    kinds = [CheckpointStored, LearnerLeft, LearnerJoined]
    events = cluster.events_of(*kinds)[1:4]
    assert [type(event) for event in events] == kinds
    return events


def test_a_leaving_learner_stores_a_checkpoint_and_rejoins_with_it():
    cluster = MemoryCluster(training=NO_CHECKPOINTS)
    with cluster.syncer():
        loop = cluster.join()
        loop.train(5)
        assert loop.session.leave("preempted")
        stored, left, joined = rejoin(cluster)
    assert (stored.learner_step, left.learner_step, left.reason) == (5, 5, "preempted")
    assert (joined.moments.source, joined.learner_step) == ("own", 5)


def test_a_learner_that_has_not_trained_claims_no_checkpoint(cluster):
    with capture_logs() as lines:
        assert cluster.join().session.leave("preempted")
    (line,) = [line for line in lines if line["event"] == "leaves"]
    assert line["checkpoint"] == "it had no optimizer state to store since it joined"


def test_without_a_syncer_the_last_messages_wait_in_the_inbox(short_waits):
    cluster = MemoryCluster(training=NO_CHECKPOINTS)
    with cluster.syncer():
        loop = cluster.join()
        loop.train()
    loop.train(3)
    assert loop.session.leave("preempted")
    with cluster.syncer():
        stored, left, joined = rejoin(cluster)
    assert (stored.learner_step, left.reason, joined.learner_step) == (4, "preempted", 4)


def test_without_a_syncer_only_the_first_queued_message_delays_leaving(short_waits, monkeypatch):
    monkeypatch.setattr(transport, "LAST_MESSAGE_SECONDS", 0.8)
    cluster = MemoryCluster(fragments=4, quorum=2)
    with cluster.syncer():
        loop = cluster.join()
    for fragment in range(4):
        cluster.append(round_opened(fragment + 1, fragment))
    loop.train_until(lambda: len(loop.session._member._core.state.drafts) >= 3)
    assert loop.session.leave("preempted", within_seconds=3.0)
    with cluster.syncer():
        cluster.wait_for(LearnerLeft)


def test_an_orphaned_learner_stores_a_checkpoint_and_leaves(short_waits):
    cluster = MemoryCluster(times=ORPHAN_SOON, training=NO_CHECKPOINTS)
    with cluster.syncer():
        loop = cluster.join()
    error = r"nothing was heard .* then join again \(its checkpoint of step \d+ is stored"
    with pytest.raises(Orphaned, match=error):
        loop.train_to_end()
    with cluster.syncer():
        cluster.wait_for(LearnerLeft)
        stored, left, joined = rejoin(cluster)
    assert (left.reason, left.learner_step) == ("failed", stored.learner_step)
    assert joined.moments.source == "own"
