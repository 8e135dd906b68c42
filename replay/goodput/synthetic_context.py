"""The inputs and the clock of the syncer and the learners of a synthetic run."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from decodiloco.store.run.opening import Opening
from replay.goodput.step_schedule import StepSchedule
from replay.goodput.synthetic_cluster import PlaceholderManifests, SyntheticCluster, SyntheticLine

CALLBACKS_MAX = 5_000_000  # more than this indicates a livelock


class SyntheticContext:
    """The settings, clock and manifests that all processes share."""

    def __init__(self, opening: Opening, cluster: SyntheticCluster, seed: int) -> None:
        self.opening = opening
        self.config = opening.run
        self.cluster = cluster
        self.scheduler = Scheduler()
        self.manifests = PlaceholderManifests(opening, seed)
        self._seed = seed

    def is_missing(self, learner: str, fragment: int, version: int) -> bool:
        """Whether a learner is among those drawn to make no offer for this version."""
        if not self.cluster.missing:
            return False
        learners = [f"l{number:02}" for number in range(self.cluster.learners)]
        random = Random(f"{self._seed} {fragment} {version}")
        return learner in random.sample(learners, self.cluster.missing)


@dataclass(frozen=True, slots=True)
class LearnerPlan:
    """The inputs of one learner. Its incarnations share the random stream `draws`."""

    learner: str
    region: str
    step_seconds: float
    schedule: StepSchedule
    draws: Iterator[float]
    lines: tuple[SyntheticLine, ...] = ()
    batch_share: float = 1.0


class TransferQueue:
    """One direction of a learner's connection. `rates` has the time and the rate of each change."""

    def __init__(self, rates: Sequence[tuple[float, float]]) -> None:
        self._rates = rates
        self._free_at = 0.0

    def transfer(self, now: float, size_bytes: int) -> tuple[float, float]:
        """The seconds until the transfer ends, and those of them in which it has the connection."""
        begins = max(now, self._free_at)
        rates = [rate for since, rate in self._rates if since <= begins]
        line_seconds = size_bytes / rates[-1] if rates else 0.0
        self._free_at = begins + line_seconds
        return self._free_at - now, line_seconds


class _Call(NamedTuple):
    time: float
    number: int  # orders calls for the same time
    callback: Callable[[], None]


class Scheduler:
    """A discrete-event scheduler. Callbacks for the same time run in the order they were added.

    `now` is the simulated time in seconds since the start.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self._queue: list[_Call] = []
        self._count = 0

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        assert seconds >= 0.0, seconds
        self._count += 1
        heapq.heappush(self._queue, _Call(self.now + seconds, self._count, callback))

    def run_until(self, end_seconds: float) -> None:
        """Runs every callback that is due by `end_seconds`, including those added meanwhile."""
        while self._queue and self._queue[0].time <= end_seconds:
            assert self._count < CALLBACKS_MAX, "the simulation does not terminate"
            self.now, _, callback = heapq.heappop(self._queue)
            callback()
