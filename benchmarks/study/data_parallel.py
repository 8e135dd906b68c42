"""The batch sizes of an elastic data-parallel job under the goodput model's failures.

The batch shrinks with failed slices, and the job pauses to reconfigure (paper E.1). It trains a
fixed number of tokens, so failures show up as a longer duration.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from replay.goodput import draws
from replay.goodput.learner import simulate_learner
from replay.goodput.settings import Scenario
from replay.goodput.step_schedule import uninterrupted, with_failures
from replay.goodput.synthetic_learner import batch_with_share

SLACK_STEPS = 200.0


@dataclass(frozen=True, slots=True)
class DataParallelSteps:
    """The batch size of each step, and the total duration."""

    sequences: tuple[int, ...]
    seconds: float


def data_parallel_steps(
    scenario: Scenario,
    batch_sequences: int,
    sequences_total: int,
    seed: int,
    big_steps: float = 1.0,
    failing: bool = True,
) -> DataParallelSteps:
    """Simulates steps up to `sequences_total`, truncating the last batch.

    `batch_sequences` is the global batch. All chips of the scenario form one job.
    """
    assert batch_sequences >= 1 and sequences_total >= 1
    cluster = scenario.cluster
    job = scenario.with_cluster(1, cluster.elastic, cluster.chips)
    step_seconds = job.step_seconds(0) * big_steps
    until = (1.5 * sequences_total / batch_sequences + SLACK_STEPS) * step_seconds
    while True:
        stream = draws.uniforms(seed, draws.LEARNER, 0)
        schedule = (
            with_failures(simulate_learner(job, 0, until, stream)) if failing else uninterrupted()
        )
        steps: list[int] = []
        now, remaining = 0.0, sequences_total
        while remaining > 0 and now < math.inf:
            end = schedule.step_end(now, step_seconds)
            share = schedule.share_between(now, end) if end < math.inf else 0.0
            steps.append(min(remaining, batch_with_share(batch_sequences, share)))
            remaining -= steps[-1]
            now = end
        if now < math.inf:
            return DataParallelSteps(tuple(steps), now)
        until *= 2.0
