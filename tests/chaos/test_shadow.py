"""`replay follow --verify` on a real run: kills raise no alarm, silent corruption does."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from tests.chaos.cluster import (
    ForkedCluster,
    watched_cluster,
)
from tests.support.forked import ForkedProcess
from tests.support.process_cluster import until

pytestmark = pytest.mark.long

LIMIT_SECONDS = 120.0


class ShadowProcess:
    """A `replay follow --verify` process, which is stopped with the cluster."""

    def __init__(self, cluster: ForkedCluster, *options: str, name: str = "shadow") -> None:
        self.folder = cluster.folder
        self.alarm = self.folder / f"{name}.alarm"
        self._out, self._err = self.folder / f"{name}.out", self.folder / f"{name}.err"
        arguments = ("follow", str(self.folder), "--verify", "--json", "--alarm", str(self.alarm))
        self.process = cluster.processes[name] = ForkedProcess(
            "replay.cli", *arguments, *options, stdout=self._out, stderr=self._err
        )

    async def ended(self) -> tuple[int, list[dict[str, Any]]]:
        """Its exit code and the objects that it printed."""
        code = await asyncio.to_thread(self.process.wait, LIMIT_SECONDS)
        assert "Traceback" not in self.stderr(), self.stderr()
        return code, [json.loads(line) for line in self._out.read_text().splitlines()]

    def stderr(self) -> str:
        return self._err.read_text(encoding="utf-8")


async def test_killing_a_syncer_a_learner_and_the_server_raises_no_alarm(tmp_path):
    async with watched_cluster(tmp_path) as (cluster, follower):
        cluster.start_all(["one", "two"])
        shadow = ShadowProcess(cluster)
        await follower.merges(6)
        cluster.kill("a", follower.state.leader)
        await follower.merges(8)
        cluster.server.kill()
        await until(lambda: "waiting for the server" in shadow.stderr(), "the outage is reported")
        await cluster.restart_server()
        cluster.start("learner", "a")
        await follower.merges(8)
        late = ShadowProcess(cluster, "--from", "now", name="late")
        await until(lambda: "beginning at" in late.stderr(), "the second shadow has started")
        await follower.merges(6)
        await cluster.close_run(follower)
        code, reports = await shadow.ended()
        late_code, late_reports = await late.ended()

        assert (code, late_code) == (0, 0), shadow.stderr() + late.stderr()
        assert reports[-1]["ended"] == late_reports[-1]["ended"] == "closed"
        assert reports[-1]["takeovers"] >= 2
        assert "the server answers again" in shadow.stderr()
        proof = cluster.verified()
        assert reports[-1]["events"] == proof["events"]
        assert reports[-1]["merges_checked"] == proof["merges_checked"] >= 28
        assert 0 < late_reports[-1]["merges_checked"] < proof["merges_checked"]
        assert late_reports[-1]["from"] > 1
        assert not shadow.alarm.exists()


@pytest.mark.parametrize("corruption", ["parameters", "state", "store"])
async def test_silent_corruption_raises_an_alarm_at_its_merge(tmp_path, corruption):
    with ForkedCluster(tmp_path) as cluster:
        arguments = ("syncer", "--config", cluster.config_path, "--id", "s1")
        cluster.launch("s1", "tests.chaos.corrupt_syncer", corruption, *arguments)
        cluster.start_all(syncers=())
        shadow = ShadowProcess(cluster)
        code, reports = await shadow.ended()
        cluster.kill("a", "b")

        assert code == 1, shadow.stderr()
        alarm, last = reports
        assert last["first_difference"] == alarm == json.loads(shadow.alarm.read_text())
        assert (last["ok"], last["ended"]) == (False, "alarm")
        assert last["merges_checked"] == 2
        assert alarm["event"] == "fragment_merged"
        assert alarm["round"] >= 1
        assert alarm["fragment"] in range(4)
        expected = {
            "parameters": "1 of ",
            "state": "the state before this merge has digest",
            "store": "the stored blob differs at byte",
        }
        assert expected[corruption] in alarm["alarm"], alarm
        assert alarm["seconds_after"] >= 0
        assert shadow.stderr().count("ALARM") == 1


async def test_sigterm_ends_it_cleanly(tmp_path):
    async with watched_cluster(tmp_path) as (cluster, follower):
        shadow = ShadowProcess(cluster)
        cluster.start_all(learners="a")
        await follower.merges(6)
        shadow.process.terminate()
        code, reports = await shadow.ended()

    assert code == 0, shadow.stderr()
    assert (reports[-1]["ok"], reports[-1]["ended"]) == (True, "stopped")
