"""Kills a rank of the built-in trainer under torchrun, and prints the recovery times as JSON.

torchrun listens on all interfaces, so this runs in a network namespace: see `test_trainer_ranks`.
"""

import asyncio
import json
import os
import sys
import time
from pathlib import Path

import psutil

from streams.events import LearnerJoined, LearnerLeft
from tests.chaos.cluster import watched_cluster
from tests.support.process_cluster import until
from tests.support.tape_queries import select_records

TORCHRUN = "--nproc-per-node=2", "--max-restarts=1", "--standalone", "--local-addr=127.0.0.1"


async def kill_a_rank(folder):
    os.environ.update(TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1", GLOO_SOCKET_IFNAME="lo")
    async with watched_cluster(folder, inner_steps=8) as (cluster, follower):

        async def wait_for(condition, what):
            await until(lambda: condition() or cluster.processes["a"].poll() is not None, what, 120)
            assert condition(), cluster.log("a")

        cluster.start("syncer", "one")
        learner = "-m", "decodiloco", "learner", "--config", cluster.config_path, "--id=a"
        cluster.launch("a", "torch.distributed.run", *TORCHRUN, *learner)
        await wait_for(lambda: follower.state.step >= 1, "a merge")
        ranks = psutil.Process(cluster.processes["a"].pid).children()
        next(rank for rank in ranks if rank.environ().get("RANK") == "1").kill()
        killed_seconds = time.time()
        await wait_for(lambda: select_records(follower.tape, LearnerJoined)[1:], "the next join")
        await cluster.close_run(follower, "a")
        left = select_records(follower.tape, LearnerLeft)
        joined = select_records(follower.tape, LearnerJoined)[1]
        return {
            "left": [each.event.reason for each in left],
            "left_seconds": round(left[0].time_seconds - killed_seconds, 2),
            "joined_seconds": round(joined.time_seconds - killed_seconds, 2),
        }


if __name__ == "__main__":
    print(json.dumps(asyncio.run(kill_a_rank(Path(sys.argv[1])))))
