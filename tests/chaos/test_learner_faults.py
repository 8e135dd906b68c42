"""Real learner processes that are killed, preempted, replaced and disconnected."""

from __future__ import annotations

import signal
import time

import psutil
import pytest

from decodiloco.training.text.corpus import read_corpus
from decodiloco.training.trainer import open_batches
from streams.events import (
    CheckpointStored,
    DeltaOffered,
    LearnerJoined,
    LearnerLeft,
)
from tests.chaos.cluster import (
    watched_cluster,
)
from tests.chaos.dying_learner import POINTS
from tests.support.data_positions import check_data
from tests.support.forked import replay
from tests.support.process_cluster import tiny, until

TRAINING = {**tiny()["training"], "checkpoint_steps": 200}

pytestmark = pytest.mark.long


def merged_batches(cluster, follower):
    """Checks that no batch was merged twice. Returns the number of merged batches by learner."""
    training, context = cluster.config.run.training, cluster.config.run.model.context
    corpus = read_corpus(training, context)
    per_pass = {
        join.learner: open_batches(training, context, corpus, join.slot).batches_per_pass
        for join in follower.events_of(LearnerJoined)
    }
    return check_data(follower.tape, per_pass)


async def preempt(cluster, name):
    """Sends SIGTERM and returns the exit code, which must come within a spot instance's notice."""
    cluster.processes[name].terminate()
    return await cluster.ended(name, 30.0)


async def wait_for_offers(follower, learners):
    after = len(follower.tape)
    for name in learners:
        await follower.wait_for(DeltaOffered, after, learner=name)


async def test_a_learner_killed_at_any_point_resumes_from_its_last_message(tmp_path):
    async with watched_cluster(tmp_path, training=TRAINING) as (cluster, follower):
        cluster.start_all(learners="b")
        arguments = ("learner", "--config", cluster.config_path, "--id", "a")
        for point in POINTS:
            cluster.launch(point, "tests.chaos.dying_learner", point, *arguments)
            await cluster.expect_exit(point, code=-signal.SIGKILL)
        assert len(follower.events_of(LearnerJoined)) >= len(POINTS) + 1
        cluster.start("learner", "a")
        await cluster.wait_for_log("a", '"training"')
        await wait_for_offers(follower, "a")
        await follower.merges(8)
        assert [await preempt(cluster, name) for name in "ab"] == [0, 0]
        await follower.wait_for(LearnerLeft, learner="b")
        counts = merged_batches(cluster, follower)
        assert counts["a"] > 0 and counts["b"] > 0
        assert cluster.verified()["ok"]
        done = replay("verify", tmp_path / "exported.tape", "--invariants")
        assert done.returncode == 0, done.stdout + done.stderr


async def test_a_preempted_learner_exits_in_time_with_or_without_a_server(tmp_path):
    async with watched_cluster(tmp_path, training=TRAINING) as (cluster, follower):
        cluster.start_all(learners="abcd")
        await wait_for_offers(follower, "abcd")
        await follower.merges(4)
        assert await preempt(cluster, "a") == 0
        left = (await follower.wait_for(LearnerLeft, learner="a")).event
        stored = [event for event in follower.events_of(CheckpointStored) if event.learner == "a"]
        assert (left.reason, left.learner_step) == ("preempted", stored[-1].learner_step)

        cluster.start("learner", "b", "b again")
        await cluster.expect_exit("b", code=3)
        assert "a newer incarnation of learner b joined at position" in cluster.log("b")
        await wait_for_offers(follower, "b")

        cluster.server.kill()
        assert await preempt(cluster, "c") == 3
        assert "stopped (preempted), but could not deliver" in cluster.log("c")
        # Two signals in quick succession may be delivered as one, so keep sending.
        last = cluster.processes["d"]
        await until(lambda: last.terminate() or last.poll() is not None, "d exits")
        assert last.returncode == 128 + signal.SIGTERM
        assert "asked to stop a second time: ended at once" in cluster.log("d")
        for name in "abcd":
            assert "Traceback" not in cluster.log(name), cluster.log(name)
        await cluster.restart_server()
        assert await preempt(cluster, "b again") == 0


async def test_a_disconnected_learner_trains_in_bounded_memory_and_reconnects(tmp_path):
    times = {**tiny()["times"], "orphan_seconds_max": 20.0}
    async with watched_cluster(tmp_path, training=TRAINING, times=times) as (cluster, follower):
        cluster.start_all()
        await wait_for_offers(follower, "ab")
        await follower.merges(6)
        learner = psutil.Process(cluster.processes["a"].pid)
        cluster.server.kill()
        killed = time.monotonic()
        await cluster.wait_for_log("a", "waits for the syncer")
        before_bytes = learner.memory_info().rss
        await until(lambda: time.monotonic() - killed > 14.0, "ten more seconds")
        assert learner.memory_info().rss - before_bytes < 8 * 2**20
        await cluster.restart_server()
        await wait_for_offers(follower, "a")
        await follower.merges(4)
        assert len(follower.events_of(LearnerJoined)) == 2, "a learner had to rejoin"

        cluster.server.kill()
        await cluster.expect_exit("a", "b", code=3)
        assert "nothing was heard for 2" in cluster.log("a")
        assert "NATS server and a syncer are running, then join again" in cluster.log("a")
        await cluster.restart_server()
        position = len(follower.tape)
        cluster.start_all(syncers=())
        for name in "ab":
            await follower.wait_for(LearnerJoined, position, learner=name)
        await wait_for_offers(follower, "ab")
        await follower.merges(4)
        assert [await preempt(cluster, name) for name in "ab"] == [0, 0]
        await follower.wait_for(LearnerLeft, position, learner="b")
        assert merged_batches(cluster, follower)
        assert cluster.verified()["ok"]
