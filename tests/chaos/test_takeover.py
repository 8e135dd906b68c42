"""Kills the leading syncer or the NATS server while real learners train.

The learners keep stepping, nothing acknowledged is lost, and the run closes and verifies.
"""

from __future__ import annotations

import asyncio
import signal
import time
from contextlib import asynccontextmanager
from functools import partial

import psutil
import pytest

from streams.events import (
    FragmentMerged,
    LearnerLeft,
    RunClosed,
    SyncerTookOver,
)
from streams.nats.server import NatsServer
from tests.chaos.cluster import (
    collect_heartbeats,
    watched_cluster,
)
from tests.support.builders import fault_injected
from tests.support.process_cluster import until

LEARNERS = ("a", "b")


def steps_between(heartbeats, name, after, before=float("inf")):
    """The step counts that a learner reported in an interval."""
    return [
        heartbeat.values["learner_step"]
        for at, heartbeat in heartbeats
        if heartbeat.sender == name and after < at < before
    ]


@asynccontextmanager
async def training_cluster(folder):
    async with watched_cluster(folder) as (cluster, follower):
        with collect_heartbeats(follower) as heartbeats:
            cluster.start_all(["one", "two"])
            await follower.merges(6)
            steps = partial(steps_between, heartbeats)
            await until(lambda: steps("a", 0) and steps("b", 0), "heartbeats of both learners")
            yield cluster, follower, steps


async def close_and_verify(cluster, follower):
    await cluster.close_run(follower, *cluster.processes)
    assert cluster.verified()["ok"]
    (closed,) = follower.events_of(RunClosed)
    left = {event.learner: event.digest for event in follower.events_of(LearnerLeft)}
    assert left == {"a": closed.digest, "b": closed.digest}
    merges = [(event.fragment, event.version) for event in follower.events_of(FragmentMerged)]
    for fragment, newest in enumerate(follower.state.versions):
        made = [version for each, version in merges if each == fragment]
        assert made == list(range(1, newest + 1)), "every version once, in order"


async def test_the_standby_replaces_a_killed_leader_while_learners_keep_stepping(tmp_path):
    async with training_cluster(tmp_path) as (cluster, follower, steps):
        leader = follower.state.leader
        standby = {"one": "two", "two": "one"}[leader]
        incarnations = {name: each.incarnation for name, each in follower.state.learners.items()}
        at, killed = len(follower.tape), time.monotonic()
        cluster.processes[leader].send_signal(signal.SIGKILL)
        taken = await follower.wait_for(SyncerTookOver, at)
        led_again = time.monotonic()
        for name in LEARNERS:
            reported = steps(name, killed, led_again)
            assert reported[-1] > reported[0], f"{name} stalled without a leader"
            print(f"{name} went from step {reported[0]} to {reported[-1]} without a leader")
        assert taken.event.syncer == standby
        written = [e.writer for e in follower.tape[at : taken.position]]
        assert set(written) <= {leader, standby}
        (merge,) = await follower.merges(1, taken.position)
        merged_seconds = time.monotonic() - killed
        print(f"led again after {led_again - killed:.2f} s, merged after {merged_seconds:.2f} s")
        assert merge.writer == standby
        assert cluster.processes[leader].wait() == -signal.SIGKILL
        await follower.merges(4, taken.position)
        assert [event.fence for event in follower.events_of(SyncerTookOver)] == [1, 2]
        assert {n: each.incarnation for n, each in follower.state.learners.items()} == incarnations
        cluster.start("syncer", leader)
        await close_and_verify(cluster, follower)


@pytest.mark.long
async def test_a_killed_nats_server_stops_no_learner_and_loses_no_message(tmp_path):
    async with training_cluster(tmp_path) as (cluster, follower, steps):
        inbox = follower.backends.inboxes["home"]
        acknowledged = []
        for number in range(1, 31):
            message = fault_injected("sent before a kill", "nats", speaker="watcher", said=number)
            acknowledged.append((await inbox.send(message), message))
        before = len(follower.tape)
        await asyncio.to_thread(cluster.server.kill)
        killed = time.monotonic()
        spent = {name: cpu_seconds(cluster.processes[name].pid) for name in LEARNERS}
        await until(
            lambda: all(cpu_seconds(cluster.processes[n].pid) > spent[n] + 1.0 for n in LEARNERS),
            "the learners compute without a server",
        )
        cluster.server = await asyncio.to_thread(NatsServer.start, cluster.folder / "nats")
        assert cluster.server.url == cluster.config.here.nats
        back = time.monotonic()
        (merge,) = await follower.merges(1, before)
        print(f"no server for {back - killed:.2f} s; merging {time.monotonic() - back:.2f} s later")
        for name in LEARNERS:
            last = steps(name, 0.0, killed)[-1]
            await until(lambda n=name: steps(n, back), f"a heartbeat of {name}")
            first = steps(name, back)[0]
            assert first >= last + 20, f"{name} stalled while there was no server"
            print(f"{name} went from step {last} to {first} without a server")
        assert merge.position > before
        await until(
            lambda: follower.state.speakers.get("watcher", (0, 0))[1] == 30, "all 30 messages"
        )
        reported = [e for e in follower.tape if e.event in [message for _, message in acknowledged]]
        assert [e.source.sequence for e in reported] == [n for n, _ in acknowledged]
        for name in ("one", "two", "a", "b"):
            assert cluster.processes[name].poll() is None, cluster.log(name)[-2000:]
        assert len(follower.state.learners) == 2
        await follower.merges(4)
        await close_and_verify(cluster, follower)


def cpu_seconds(pid: int) -> float:
    return sum(psutil.Process(pid).cpu_times()[:2])
