"""One run with spot learners, timed until it reaches a token budget.

Learners sleep for most of each step, so the number of cores does not affect the result. Extra
learners join when they become available and get SIGTERM when their time is up. The time for joining
and leaving counts against them.
"""

from __future__ import annotations

import asyncio
import math
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from decodiloco.config.availability import Availability
from decodiloco.launch.plan import learner_ids
from replay.goodput.scavenging import extra_by_work, simulate_decoupled
from streams.events import LearnerLeft, RunClosed, RunClosing
from tests.chaos.cluster import (
    ForkedCluster,
    watch,
)
from tests.chaos.scavenging.machines import SpotMachines, learner_command, step_times
from tests.chaos.soak.stepping import gaps_of, stepping
from tests.support.goodput_formulas import ideal_time_by_work
from tests.support.hostile_learner import RunObserver
from tests.support.process_cluster import until

START_SECONDS_MAX = 240.0
END_SECONDS_MAX = 120.0
MODEL = {"layers": 1, "width": 32, "heads": 2, "context": 32}
SEQUENCES = 4
TOKENS_PER_STEP = SEQUENCES * MODEL["context"]


@dataclass(frozen=True, slots=True)
class TrialOptions:
    """The `base` learners alone need `budget_seconds`. Extra learners come `nights` times.

    A step takes `pace_seconds`. With `cold`, processes are not started early.
    """

    base: int
    budget_seconds: float
    nights: int
    pace_seconds: float
    cold: bool = False

    @property
    def budget_tokens(self) -> int:
        return round(self.base * self.budget_seconds / self.pace_seconds) * TOKENS_PER_STEP


@dataclass(slots=True)
class TrialResult:
    """The timings of one run.

    `start_seconds`: from availability to the first step. `left_seconds`: from SIGTERM to exit.
    """

    options: TrialOptions
    extra: int
    seconds: float = 0.0
    start_seconds: list[float] = field(default_factory=list)
    left_seconds: list[float] = field(default_factory=list)
    preempted: int = 0
    base_tokens: int = 0
    stepping_share: float = 0.0

    @property
    def ideal(self) -> float:
        return ideal_time_by_work(self.options.base, self.extra)

    @property
    def with_starts(self) -> float:
        """The relative time that `replay goodput` predicts with the measured start-up delay."""
        begun = statistics.fmean(self.start_seconds) if self.start_seconds else 0.0
        availability = nights(self.options, self.extra)
        return simulate_decoupled(
            self.options.base, availability, self.options.budget_seconds, begun
        ).relative_time


def nights(options: TrialOptions, extra: int) -> Availability:
    """Extra learners during half of the work of each night, as in the paper's section 5.3."""
    return extra_by_work(options.base, extra, options.budget_seconds / options.nights)


async def scavenge(
    folder: Path, options: TrialOptions, extra: int, verify: bool = False
) -> TrialResult:
    """Runs until the budget is reached, and optionally verifies the tape and all blobs."""
    result = TrialResult(options, extra)
    await asyncio.to_thread(folder.mkdir, parents=True)
    cluster = await asyncio.to_thread(lambda: ForkedCluster(folder, **settings(options)))
    with cluster:
        async with watch(cluster.config) as follower:
            cluster.start("syncer", "one")
            base = learner_ids(options.base)
            for name in base:
                cluster.launch(name, *learner_command(folder, name, options.pace_seconds))
            begun = await first_steps(folder, base)
            await run_spot_machines(folder, follower, result, begun)
            for name in base:
                assert await cluster.ended(name, END_SECONDS_MAX) == 0, cluster.log(name)
            result.preempted = sum(
                left.reason == "preempted" for left in follower.events_of(LearnerLeft)
            )
            result.base_tokens = sum(
                left.tokens_trained
                for left in follower.events_of(LearnerLeft)
                if left.learner in base
            )
        if verify:
            assert (await asyncio.to_thread(cluster.verified))["ok"]
    result.stepping_share = share_of_stepping(folder, base, options.pace_seconds)
    return result


async def run_spot_machines(
    folder: Path, follower: RunObserver, result: TrialResult, begun: float
) -> None:
    """Starts and preempts extra learners until the budget is reached and the run is closed."""
    machines = SpotMachines(folder, result.extra, result.options.pace_seconds, result.options.cold)
    result.start_seconds, result.left_seconds = machines.start_seconds, machines.left_seconds
    machines.prepare()
    availability = nights(result.options, result.extra)
    visits = machines.follow(availability, begun)
    visiting = asyncio.create_task(visits)
    reached = asyncio.create_task(follower.wait_for(RunClosing, seconds=math.inf))
    try:
        running = [reached, visiting] if result.extra else [reached]
        await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
        if not reached.done():
            visiting.result()
        result.seconds = time.monotonic() - begun
        visiting.cancel()
        await follower.wait_for(RunClosed)
        await machines.ended(END_SECONDS_MAX)
    finally:
        reached.cancel()
        visiting.cancel()
        await asyncio.gather(visiting, return_exceptions=True)
        await machines.stop()


async def first_steps(folder: Path, base: Sequence[str]) -> float:
    """The mean time of the base learners' first steps."""
    await until(lambda: all(step_times(folder, name) for name in base), "steps", START_SECONDS_MAX)
    return statistics.fmean(step_times(folder, name)[0][0] for name in base)


def share_of_stepping(folder: Path, names: Sequence[str], pace_seconds: float) -> float:
    """The fraction of these learners' time without stalls: 1 on an idle machine."""
    incarnations = [incarnation for name in names for incarnation in step_times(folder, name)]
    return stepping(
        [gap for incarnation in incarnations for gap in gaps_of(incarnation, ())], pace_seconds
    ).share


def settings(options: TrialOptions) -> dict[str, object]:
    """Overrides of the `tiny` run: model size, pace and token budget."""
    return {
        "name": "scavenging",
        "inner_steps": 4,
        "learners_min": options.base,
        "window": {"step_seconds": options.pace_seconds, "upload_seconds": 0.05},
        "times": {},  # the default time-outs
        "model": MODEL,
        "training": {"shards": 16, "batch_sequences": SEQUENCES, "checkpoint_steps": 64},
        "end": {"tokens": options.budget_tokens},
    }
