"""Real merger processes, one of which is killed."""

from __future__ import annotations

import asyncio
import os
import signal
from contextlib import aclosing

import psutil
import pytest

from tests.chaos.cluster import (
    supervised_pids,
    up,
    watched_cluster,
)
from tests.support.forked import decodiloco, json_output
from tests.support.process_cluster import until

STEPS = 20


async def merges_of(follower, merger, count):
    """Waits until a merger's heartbeat reports this many merges."""
    async with asyncio.timeout(120), aclosing(follower.backends.heartbeats.listen()) as heartbeats:
        async for heartbeat in heartbeats:
            if heartbeat.sender == merger and heartbeat.count("merges") >= count:
                return


@pytest.mark.long
async def test_mergers_do_the_merges_and_the_run_survives_a_killed_one(tmp_path):
    async with watched_cluster(tmp_path, end={"steps": STEPS}) as (cluster, follower):
        for name in ("m1", "m2"):
            cluster.start("merger", name)
            await merges_of(follower, name, 0)
        cluster.start_all()
        await merges_of(follower, "m1", 3)
        await merges_of(follower, "m2", 1)
        assert "merging locally" not in cluster.log("one")
        cluster.kill("m1")
        await cluster.expect_exit("a", "b", "one", "m2")
        proof = cluster.verified()
    assert proof["ok"] and proof["merges"] == proof["merges_checked"] >= STEPS


@pytest.mark.long
async def test_up_restarts_a_killed_merger_and_leaves_none_running(tmp_path):
    def starts(merger):
        log = folder / "logs" / f"merger-{merger}.log"
        return log.read_text().count("merges for the run's syncer") if log.exists() else 0

    def is_merging():
        report = json_output(decodiloco("status", folder, "--json"))
        return report["step"] and [each["merger"] for each in report["mergers"]] == ["m1", "m2"]

    with up(tmp_path, "--mergers", 2) as folder:
        await until(lambda: starts("m1") and starts("m2"), "both mergers start", 120)
        killed = supervised_pids(folder)["merger-m1"]
        os.kill(killed, signal.SIGKILL)
        await until(lambda: starts("m1") == 2, "m1 restarts", 120)
        await until(is_merging, "status lists both mergers")
        pids = supervised_pids(folder)

    assert killed != pids["merger-m1"]
    assert not [name for name, pid in pids.items() if psutil.pid_exists(pid)]
