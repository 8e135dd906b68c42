"""Runs simulated learners against a real syncer and server, and prints the result as JSON.

play CONFIG LEARNERS STEP_SECONDS WARM_SECONDS SECONDS SYNCER_PID SERVER_PID
"""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import aclosing
from dataclasses import asdict, dataclass
from pathlib import Path

import psutil

from benchmarks.load.deltas import Deltas
from benchmarks.load.player import LoadLearner
from decodiloco.config import load_config
from decodiloco.connect.backends import Backends, open_backends
from decodiloco.process.change_notifier import ChangeNotifier
from decodiloco.store.run.opening import Opening
from decodiloco.store.run.stored_opening import read_opening
from streams.events import DeltaOffered, RunOpened, learner_of

JOIN_SECONDS_MAX = 120.0


@dataclass(frozen=True, slots=True)
class LoadCounts:
    """The deltas that were admitted, and the syncer's CPU time."""

    deltas: int
    syncer_seconds: float

    def since(self, before: LoadCounts) -> LoadCounts:
        now, then = asdict(self), asdict(before)
        return LoadCounts(**{name: now[name] - then[name] for name in now})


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
        self._deltas = 0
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

    def counts(self, syncer: psutil.Process) -> LoadCounts:
        times = syncer.cpu_times()
        return LoadCounts(self._deltas, times.user + times.system)

    async def _follow(self) -> None:
        async with aclosing(self._backends.tape.follow(0)) as envelopes:
            async for envelope in envelopes:
                self._deltas += isinstance(envelope.event, DeltaOffered)
                learner = learner_of(envelope.event)
                for name in self.players if learner is None else {learner} & self.players.keys():
                    self.players[name].read_tape(envelope)
                self._position = envelope.position
                self._changes.notify()


async def played(load: LoadSettings, syncer: psutil.Process) -> LoadCounts:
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
            before = generator.counts(syncer)
            await asyncio.sleep(load.seconds)
            counts = generator.counts(syncer).since(before)
            running.cancel()
        return counts
    finally:
        await backends.close()


def main() -> None:
    path, learners, step, warm, seconds, syncer = sys.argv[1:]
    load = LoadSettings(Path(path), int(learners), float(step), float(warm), float(seconds))
    result = played(load, psutil.Process(int(syncer)))
    print(json.dumps(asdict(asyncio.run(result))))


if __name__ == "__main__":
    main()
