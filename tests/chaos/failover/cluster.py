"""A real cluster for failover measurements, observed through its tape and step journals.

Learners compute for a few milliseconds and sleep for the rest of each step, as if waiting for an
accelerator. A late step therefore means a stall and not a lack of cores.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from streams.envelope import Envelope
from streams.events import FragmentMerged, LearnerJoined, RoundOpened, SyncerTookOver
from streams.nats.connection import Connection
from tests.chaos.cluster import (
    watch,
)
from tests.chaos.soak.journal import entries
from tests.chaos.soak.stepping import gaps_of, steps_by_incarnation
from tests.support.hostile_learner import RunObserver
from tests.support.nats_cluster import NatsCluster
from tests.support.process_cluster import ProcessCluster, until

PACE_SECONDS = 0.1
WATCH_SECONDS = 8.0  # observed before and after each kill
LIMIT_SECONDS = 240.0  # generous, for busy machines
LEARNERS = ("a", "b", "c")
SYNCERS = ("one", "two")
SETTINGS = {
    "fragments": 4,
    "inner_steps": 16,
    "learners_min": len(LEARNERS),
    "window": {"step_seconds": PACE_SECONDS, "upload_seconds": 0.05},
    "times": {},  # the default time-outs
    "model": {"layers": 1, "width": 32, "heads": 2, "context": 32},
}


@dataclass
class FailoverCluster:
    """A run with three learners and two syncers."""

    cluster: ProcessCluster
    follower: RunObserver
    nats_cluster: NatsCluster | None
    connection: Connection
    starts: dict[str, int] = field(default_factory=dict)

    @property
    def leader(self) -> str:
        return self.follower.state.leader

    def process(self, name: str) -> str:
        """The process name of the current incarnation of a syncer or learner."""
        return f"{name}-{self.starts[name]}"

    def start_syncer(self, name: str) -> None:
        self.starts[name] = self.starts.get(name, 0) + 1
        self.cluster.start("syncer", name, self.process(name))

    def start_learner(self, name: str) -> None:
        self.starts[name] = self.starts.get(name, 0) + 1
        config = str(self.cluster.folder / "run.toml")
        arguments = ("--config", config, "--id", name, "--slot", name, "--pace", str(PACE_SECONDS))
        module = "tests.chaos.soak.learner"
        self.cluster.spawn(self.process(name), sys.executable, "-m", module, *arguments)

    def signal(self, name: str, number: int) -> float:
        """Signals the current incarnation and returns the monotonic time."""
        self.cluster.processes[self.process(name)].send_signal(number)
        return time.monotonic()

    async def stands_by(self, name: str) -> None:
        """Waits until a new syncer has read the tape."""
        log = self.process(name)
        await until(lambda: "standing by" in self.cluster.log(log), log, LIMIT_SECONDS)

    async def merge_under(self, fence: int) -> Envelope:
        """The first merge that a syncer with this fence, or a higher one, records."""
        return await self.follower.first(
            lambda e: e if isinstance(e.event, FragmentMerged) and e.fence >= fence else None,
            seconds=LIMIT_SECONDS,
        )

    async def takeover(self, fence: int) -> Envelope:
        return await self.follower.first(
            lambda e: e if isinstance(e.event, SyncerTookOver) and e.fence >= fence else None,
            seconds=LIMIT_SECONDS,
        )

    async def next_round(self) -> int:
        """The number of the round that is opened next."""
        return await self.follower.first(
            lambda e: e.event.round if isinstance(e.event, RoundOpened) else None,
            len(self.follower.tape),
            LIMIT_SECONDS,
        )

    async def merge_of(self, round_number: int) -> None:
        await self.follower.wait_for(FragmentMerged, 0, LIMIT_SECONDS, round=round_number)

    async def joins(self, name: str) -> Envelope:
        """Waits for the next incarnation of a learner."""
        after = len(self.follower.tape)
        return await self.follower.wait_for(LearnerJoined, after, LIMIT_SECONDS, learner=name)

    async def baseline(self) -> None:
        """Waits through a fault-free interval, the baseline of the next measurement."""
        begun = time.monotonic()
        await self.follower.merges(3)
        await _sleep_until(begun + WATCH_SECONDS)

    async def growth_steps(self, names: Iterable[str], since: float) -> float:
        """How much the longest gap between steps grew compared with the baseline, in steps."""
        await _sleep_until(since + WATCH_SECONDS + PACE_SECONDS)
        grown = []
        for name in names:
            times = self.times(name)
            before = longest_gap(times, since - WATCH_SECONDS, since)
            grown.append(longest_gap(times, since, since + WATCH_SECONDS) - before)
        return max(grown) / PACE_SECONDS

    def times(self, name: str) -> list[float]:
        """The start times of the steps of a learner's current incarnation."""
        steps = entries(self.cluster.folder / "steps" / f"{name}.jsonl")
        return steps_by_incarnation(steps)[-1]


def longest_gap(times: Sequence[float], since: float, to: float) -> float:
    """The longest gap between steps that overlaps the interval, including an unfinished gap."""
    inside = [
        gap
        for gap, begun in zip(gaps_of([*times, max(to, times[-1])], ()), times, strict=True)
        if begun + gap > since and begun < to
    ]
    assert inside, "no step was made"
    return max(inside)


async def _sleep_until(moment: float) -> None:
    await asyncio.sleep(max(0.0, moment - time.monotonic()))


@asynccontextmanager
async def failover_cluster(
    folder: Path, three_servers: bool = False
) -> AsyncIterator[FailoverCluster]:
    """Starts all processes and waits for the first merges."""
    await asyncio.to_thread(folder.mkdir, parents=True)
    nats_cluster = await asyncio.to_thread(NatsCluster, folder) if three_servers else None
    settings = {**SETTINGS, "tape_replicas": 3 if three_servers else 1}
    cluster = await asyncio.to_thread(lambda: ProcessCluster(folder, nats_cluster, **settings))
    with cluster:
        async with watch(cluster.config) as follower:
            run = FailoverCluster(cluster, follower, nats_cluster, follower.backends.connections[0])
            for name in SYNCERS:
                run.start_syncer(name)
            for name in LEARNERS:
                run.start_learner(name)
            await until(lambda: follower.state.step >= 4, "four merges", LIMIT_SECONDS)
            yield run
