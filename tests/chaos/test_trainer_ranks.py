"""The built-in trainer as a learner of several ranks."""

import shutil
import subprocess
import sys

import psutil
import pytest

from streams.codec import unpack
from streams.event_parts import CURSOR_BYTES_MAX
from streams.events import DeltaOffered, LearnerJoined, LearnerLeft
from tests.chaos.cluster import STDLIB_TEXTS, assert_error, watched_cluster
from tests.support.forked import json_output
from tests.support.process_cluster import until
from tests.support.tape_queries import select_events

pytestmark = pytest.mark.long
TRAINING = {"data": str(STDLIB_TEXTS), "batch_sequences": 3, "checkpoint_steps": 1000}


def launch(cluster, name, ranks, parallel="ddp"):
    arguments = "learner", "--config", cluster.config_path, "--id=a"
    module = "decodiloco.cli.launch_ranks"
    cluster.launch(name, module, ranks, *arguments, f"--set=here.parallel={parallel}")


async def train(cluster, follower, name, ranks, parallel="ddp"):
    """Starts an incarnation, waits for its first offer, and returns the processes of its ranks."""

    def has_offered():
        assert cluster.processes[name].poll() is None, cluster.log(name)
        return any(each.incarnation > begun for each in select_events(follower.tape, DeltaOffered))

    begun = len(follower.tape)
    launch(cluster, name, ranks, parallel)
    await until(has_offered, f"an offer of {name}", 120)
    return psutil.Process(cluster.processes[name].pid).children()


def is_gone(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


async def test_a_learner_continues_with_other_ranks_after_a_notice_and_kills(tmp_path):
    async with watched_cluster(tmp_path, training=TRAINING, inner_steps=8) as (cluster, follower):
        cluster.start("syncer", "one")
        ranks = await train(cluster, follower, "notice", 2)
        ranks[1].terminate()
        await cluster.expect_exit("notice")

        ranks += await train(cluster, follower, "rank-killed", 2, "fsdp")
        ranks[-1].kill()
        await cluster.expect_exit("rank-killed", code=3)
        assert "was ended by SIGKILL" in cluster.log("rank-killed").splitlines()[-1]

        ranks += await train(cluster, follower, "launcher-killed", 1)
        cluster.kill("launcher-killed")
        await until(lambda: all(map(is_gone, ranks)), "no rank is left")

        launch(cluster, "too-many", 4)
        await cluster.expect_exit("too-many", code=2)
        assert "4 ranks cannot share a batch of 3" in cluster.log("too-many")

        await train(cluster, follower, "last", 2, "fsdp")
        await cluster.close_run(follower, "last")

        left = select_events(follower.tape, LearnerLeft)
        assert (left[0].reason, left[-1].reason) == ("preempted", "finished")
        joins = select_events(follower.tape, LearnerJoined)
        assert [each.moments.source for each in joins] == ["zero", "own", "own", "own"]
        for offer in select_events(follower.tape, DeltaOffered):
            assert unpack(offer.cursor, CURSOR_BYTES_MAX)["batch"] == offer.learner_step
            assert offer.tokens_trained == offer.learner_step * 3 * 16
        cluster.verified()
        assert_error(cluster.replay("retrain", tmp_path / "exported.tape"), 2, "on 2 ranks")


def test_torchrun_starts_the_next_incarnation_after_a_rank_is_killed(tmp_path):
    isolated = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    if not shutil.which("unshare") or subprocess.run([*isolated, "true"]).returncode:
        pytest.skip("needs a network namespace: root, unshare and ip")
    command = [*isolated, sys.executable, "-m", "tests.chaos.torchrun_restart", tmp_path]

    result = json_output(subprocess.run(command, capture_output=True, text=True))

    print(result)
    assert result["left"] == ["failed", "finished"]
