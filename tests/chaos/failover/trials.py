"""Failover trials: how soon a run merges again after a fault, and whether learners stall."""

from __future__ import annotations

import asyncio
import itertools
import signal
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from streams.events import SyncerTookOver
from tests.chaos.failover.cluster import LEARNERS, SYNCERS, FailoverCluster, failover_cluster
from tests.support.nats_cluster import leader_of, wait_until_replicated
from tests.support.process_cluster import until

ONE_SERVER_SECONDS_MAX = 4.0
THREE_SERVERS_SECONDS_MAX = 10.0
GROWTH_STEPS_MAX = 2.0


@dataclass(frozen=True, slots=True)
class Measurement:
    """One value per try, and an upper bound on their median (or maximum, if `worst`)."""

    name: str
    unit: str
    values: Sequence[float]
    bound: float
    worst: bool = False

    @property
    def found(self) -> float:
        return max(self.values) if self.worst else statistics.median(self.values)

    @property
    def met(self) -> bool:
        return self.found < self.bound or self.found == self.bound == 0

    def __str__(self) -> str:
        which = "worst" if self.worst else "median"
        raw = " ".join(f"{value:.2f}" for value in self.values)
        verdict = "met" if self.met else "NOT MET"
        return (
            f"{self.name}: {which} of {len(self.values)}: {self.found:.2f} {self.unit}, "
            f"bound {self.bound:g}: {verdict}\n    {raw}"
        )


async def kill_the_syncer(folder: Path, tries: int) -> list[Measurement]:
    """`kill -9` of the syncer that leads, on one nats-server."""
    seconds, growths = [], []
    async with failover_cluster(folder) as run:
        for _ in range(tries):
            await run.baseline()
            leader, fence = run.leader, run.follower.state.fence
            killed = run.signal(leader, signal.SIGKILL)
            await run.merge_under(fence + 1)
            seconds.append(time.monotonic() - killed)
            run.start_syncer(leader)
            growths.append(await run.growth_steps(LEARNERS, killed))
            await run.stands_by(leader)
    return [
        Measurement("syncer killed, one server: next merge", "s", seconds, ONE_SERVER_SECONDS_MAX),
        Measurement("  learners' longest gap grew by", "steps", growths, GROWTH_STEPS_MAX),
    ]


async def kill_syncer_and_server(folder: Path, tries: int) -> list[Measurement]:
    """Kills the leading syncer and the NATS server that leads the tape but not the inbox."""
    seconds, growths = [], []
    async with failover_cluster(folder, three_servers=True) as run:
        for _ in range(tries):
            await run.baseline()
            server = await lead_apart(run)
            leader, fence = run.leader, run.follower.state.fence
            killed = run.signal(leader, signal.SIGKILL)
            await asyncio.to_thread(run.nats_cluster.kill, server)
            await run.merge_under(fence + 1)
            seconds.append(time.monotonic() - killed)
            run.start_syncer(leader)
            run.nats_cluster.start(server)
            growths.append(await run.growth_steps(LEARNERS, killed))
            await run.stands_by(leader)
            await wait_until_replicated(run.connection, "TAPE_tiny")
    return [
        Measurement(
            "syncer and the tape's leading server killed: next merge",
            "s",
            seconds,
            THREE_SERVERS_SECONDS_MAX,
        ),
        Measurement("  learners' longest gap grew by", "steps", growths, GROWTH_STEPS_MAX),
    ]


async def lead_apart(run: FailoverCluster) -> int:
    """Moves the tape's leadership off the inbox's server. Returns the tape's leader."""
    home = await leader_of(run.connection, "IN_tiny_home")
    while (server := await leader_of(run.connection, "TAPE_tiny")) == home:
        body = {"placement": {"preferred": f"s{(home + 1) % 3}"}}
        await run.connection.link.api_request("STREAM.LEADER.STEPDOWN.TAPE_tiny", body)
        await run.follower.merges(2)
    return server


async def kill_the_inbox(folder: Path, tries: int) -> list[Measurement]:
    """`kill -9` of the server that holds the inbox, started again at once, as a supervisor does."""
    seconds, growths = [], []
    async with failover_cluster(folder, three_servers=True) as run:
        for _ in range(tries):
            await run.baseline()
            home = await leader_of(run.connection, "IN_tiny_home")
            killed = time.monotonic()
            await asyncio.to_thread(run.nats_cluster.kill, home)
            run.nats_cluster.start(home)
            opened = await run.next_round()
            await run.merge_of(opened)
            seconds.append(time.monotonic() - killed)
            growths.append(await run.growth_steps(LEARNERS, killed))
            await wait_until_replicated(run.connection, "TAPE_tiny")
    return [
        Measurement(
            "the inbox's server killed and started again: next round merged",
            "s",
            seconds,
            THREE_SERVERS_SECONDS_MAX,
        ),
        Measurement("  learners' longest gap grew by", "steps", growths, GROWTH_STEPS_MAX),
    ]


async def kill_a_learner(folder: Path, tries: int) -> list[Measurement]:
    """Kills and restarts one learner, and measures whether the others stall."""
    growths = []
    async with failover_cluster(folder) as run:
        for name in itertools.islice(itertools.cycle(LEARNERS), tries):
            await run.baseline()
            others = [other for other in LEARNERS if other != name]
            joins = asyncio.create_task(run.joins(name))
            killed = run.signal(name, signal.SIGKILL)
            run.start_learner(name)
            growths.append(await run.growth_steps(others, killed))
            await joins
    return [Measurement("learner killed: others' longest gap grew by", "steps", growths, 2.0)]


async def pause_the_syncer(folder: Path, tries: int) -> list[Measurement]:
    """Pauses the leader until the standby takes over. Once resumed, it must write nothing."""
    stale, stood_down = [], 0
    async with failover_cluster(folder) as run:
        for number in range(tries):
            await run.follower.merges(2)
            leader, fence = run.leader, run.follower.state.fence
            before = run.cluster.log(run.process(leader)).count("standing down")
            run.signal(leader, signal.SIGSTOP)
            taken = await run.takeover(fence + 1)
            if number % 2:
                await run.merge_under(fence + 1)
            run.signal(leader, signal.SIGCONT)
            log = run.process(leader)
            await until(
                lambda log=log, before=before: run.cluster.log(log).count("standing down") > before,
                f"{leader} stands down",
            )
            stood_down += 1
            await run.follower.merges(2)
            later = run.follower.tape[taken.position :]
            stale.append(sum(envelope.fence <= fence for envelope in later))
        fences = [envelope.fence for envelope in run.follower.tape]
        assert fences == sorted(fences), "an older fence wrote after a newer one"
        assert len(run.follower.events_of(SyncerTookOver)) >= tries
    assert stood_down == tries
    return [Measurement("syncer paused until replaced: stale records", "", stale, 0.0, worst=True)]


TRIALS = {
    "syncer": (kill_the_syncer, 10),
    "three": (kill_syncer_and_server, 10),
    "inbox": (kill_the_inbox, 10),
    "learner": (kill_a_learner, 10),
    "paused": (pause_the_syncer, 20),
}
assert set(SYNCERS).isdisjoint(LEARNERS)
