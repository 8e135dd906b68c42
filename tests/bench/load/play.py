"""Runs simulated learners against a real syncer and server, and prints the result as JSON.

play CONFIG LEARNERS STEP_SECONDS WARM_SECONDS SECONDS SYNCER_PID SERVER_PID
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from contextlib import aclosing
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import quantiles

import psutil

from decodiloco.config import load_config
from decodiloco.connect.backends import Backends, open_backends
from decodiloco.process.threads import ChangeNotifier
from decodiloco.store.run.opening import Opening
from decodiloco.store.run.stored_opening import read_opening
from streams.events import DeltaOffered, DeltaRefused, FragmentMerged, RunOpened, learner_of
from tests.bench.load.deltas import Deltas
from tests.bench.load.player import LoadLearner

JOIN_SECONDS_MAX = 120.0
QUARTERS = 4


@dataclass(frozen=True, slots=True)
class LoadCounts:
    """Cumulative counts, and the CPU time of the three processes."""

    wall_seconds: float
    events: int
    offers: int
    refused: int
    merges: int
    contributions: int
    syncer_seconds: float
    server_seconds: float
    player_seconds: float

    def since(self, before: LoadCounts) -> LoadCounts:
        now, then = asdict(self), asdict(before)
        return LoadCounts(**{name: now[name] - then[name] for name in now})


@dataclass(frozen=True, slots=True)
class LoadResult:
    """The result of one load.

    `wait_seconds`: median and 99th percentile from sending an offer to reading its event. `lag`:
    messages in flight at the end. `syncer_bytes`: the syncer's memory after each quarter.
    """

    counts: LoadCounts
    wait_seconds: tuple[float, float]
    lag: int
    syncer_bytes: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class LoadSettings:
    """Each learner makes one step and one offer per `step_seconds`."""

    config: Path
    learners: int
    step_seconds: float
    warm_seconds: float
    seconds: float


class LoadGenerator:
    """The learners of one run, and one follower of its tape for all of them."""

    def __init__(self, backends: Backends, opening: Opening, learners: int, step_seconds: float):
        deltas = Deltas(opening)
        self.players = {
            name: LoadLearner(name, opening, backends, deltas, step_seconds)
            for name in (f"l{number:03}" for number in range(learners))
        }
        self._backends = backends
        self._step_seconds = step_seconds
        self._events = self._offers = self._refused = self._merges = self._contributions = 0
        self._position = 0
        self._changes = ChangeNotifier()

    async def run(self) -> None:
        """Runs until cancelled. The learners join after they have read the tape."""
        end = await self._backends.tape.last()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow())
            await self._changes.wait(lambda: self._position >= end)
            for number, player in enumerate(self.players.values()):
                first_seconds = self._step_seconds * number / len(self.players)
                group.create_task(player.play(first_seconds))

    async def wait_joined(self) -> None:
        players = self.players.values()
        async with asyncio.timeout(JOIN_SECONDS_MAX):
            await self._changes.wait(lambda: all(player.has_joined() for player in players))

    def lag(self) -> int:
        """The number of messages in flight."""
        return sum(player.state.in_flight is not None for player in self.players.values())

    def counts(self, syncer: psutil.Process, server: psutil.Process) -> LoadCounts:
        return LoadCounts(
            time.monotonic(),
            self._events,
            self._offers,
            self._refused,
            self._merges,
            self._contributions,
            cpu_seconds(syncer),
            cpu_seconds(server),
            time.process_time(),
        )

    async def _follow(self) -> None:
        async with aclosing(self._backends.tape.follow(0)) as envelopes:
            async for envelope in envelopes:
                self._count(envelope.event)
                learner = learner_of(envelope.event)
                for name in self.players if learner is None else {learner} & self.players.keys():
                    self.players[name].read_tape(envelope)
                self._position = envelope.position
                self._changes.notify()

    def _count(self, event: object) -> None:
        self._events += 1
        self._offers += isinstance(event, DeltaOffered)
        self._refused += isinstance(event, DeltaRefused)
        if isinstance(event, FragmentMerged):
            self._merges += 1
            self._contributions += len(event.contributions)


def cpu_seconds(process: psutil.Process) -> float:
    """Processor seconds that a process has used so far, in all its threads."""
    times = process.cpu_times()
    return float(times.user + times.system)


async def played(load: LoadSettings, syncer: psutil.Process, server: psutil.Process) -> LoadResult:
    """Applies the load and measures it after the warm-up."""
    backends = await open_backends(load_config(load.config), "load")
    try:
        opened = (await backends.tape.read(0, 1))[0].event
        assert isinstance(opened, RunOpened)
        opening = read_opening(backends.store, opened)
        generator = LoadGenerator(backends, opening, load.learners, load.step_seconds)
        async with asyncio.TaskGroup() as group:
            running = group.create_task(generator.run())
            await generator.wait_joined()
            await asyncio.sleep(load.warm_seconds)
            for player in generator.players.values():
                player.waits.clear()
            before, sizes = generator.counts(syncer, server), []
            for _ in range(QUARTERS):
                await asyncio.sleep(load.seconds / QUARTERS)
                sizes.append(syncer.memory_info().rss)
            counts, lag = generator.counts(syncer, server).since(before), generator.lag()
            running.cancel()
        waits = [wait for player in generator.players.values() for wait in player.waits]
        cuts = quantiles(waits, n=100)
        return LoadResult(counts, (cuts[49], cuts[98]), lag, tuple(sizes))
    finally:
        await backends.close()


def main() -> None:
    path, learners, step, warm, seconds, syncer, server = sys.argv[1:]
    load = LoadSettings(Path(path), int(learners), float(step), float(warm), float(seconds))
    result = played(load, psutil.Process(int(syncer)), psutil.Process(int(server)))
    print(json.dumps(asdict(asyncio.run(result))))


if __name__ == "__main__":
    main()
