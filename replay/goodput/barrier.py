"""The cost of a blocking quorum: a barrier for the K fastest learners every H steps.

Decoupled DiLoCo has no such barrier. The paper's K = M without a grace window has one (table 5),
and it is an upper bound on the cost of a larger quorum.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from replay.goodput.learner import LearnerHistory
from replay.goodput.settings import Scenario
from replay.goodput.timeline import Timeline


@dataclass(frozen=True, slots=True)
class BarrierOutcome:
    """Shares of allocated time spent on useful work and on waiting at the barrier."""

    goodput: float
    quorum_wait: float
    rounds: int


def run_with_barrier(
    scenario: Scenario,
    histories: Sequence[LearnerHistory],
    until_seconds: float,
    uniforms: Iterator[float],
) -> BarrierOutcome:
    """Simulates rounds that end when the K-th fastest learner has trained H steps.

    Faster learners wait. Slower ones are interrupted, and their partial work still counts, weighted
    by tokens and steps. Step time varies by +- `jitter` per learner and round.
    """
    sync = scenario.sync
    timelines = [Timeline(history.intervals) for history in histories]
    lengths = [sync.inner_steps * scenario.step_seconds(m) for m in range(len(histories))]
    useful = waited = 0.0
    begin, rounds = 0.0, 0
    while begin < until_seconds:
        finishes = []
        for timeline, length in zip(timelines, lengths, strict=True):
            jitter = 1.0 + sync.jitter * (2.0 * next(uniforms) - 1.0) if sync.jitter else 1.0
            finishes.append(
                timeline.time_after_steps(timeline.stepped_until(begin) + length * jitter)
            )
        end = min(sorted(finishes)[sync.quorum - 1], until_seconds)
        for timeline, finish in zip(timelines, finishes, strict=True):
            work_before, work_after = timeline.worked_until(begin), timeline.worked_until(end)
            done = work_after if finish >= end else timeline.worked_until(finish)
            useful += done - work_before
            waited += work_after - done
        begin, rounds = end, rounds + 1
    total = until_seconds * len(histories)
    return BarrierOutcome(useful / total, waited / total, rounds)
