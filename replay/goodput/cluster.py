"""Aggregates the learners of a cluster into goodput, uptime and a breakdown of lost time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from replay.goodput.learner import TIME_CLASSES, LearnerHistory, simulate_learner
from replay.goodput.settings import Scenario


@dataclass(frozen=True, slots=True)
class ClusterOutcome:
    """Shares of all allocated time, from 0 to 1.

    `shares` has every class of `TIME_CLASSES` and sums to 1. `up_at_least[k]` is the share of time
    in which at least k learners step at once (k = 0 .. M).
    """

    shares: dict[str, float]
    up_at_least: tuple[float, ...]
    failures: int

    @property
    def goodput(self) -> float:
        """The share of chip time spent in useful steps."""
        return self.shares["useful"]

    @property
    def uptime(self) -> float:
        """The share of time in which at least one learner steps."""
        return self.up_at_least[1]


def simulate_learners(
    scenario: Scenario, until_seconds: float, streams: Sequence[Iterator[float]]
) -> list[LearnerHistory]:
    """Simulates each learner with its own random stream."""
    assert len(streams) == scenario.cluster.learners
    return [
        simulate_learner(scenario, learner, until_seconds, stream)
        for learner, stream in enumerate(streams)
    ]


def summarize_learners(histories: Sequence[LearnerHistory], until_seconds: float) -> ClusterOutcome:
    """Averages the histories. All learners have the same size and therefore the same weight."""
    total = until_seconds * len(histories)
    shares = {
        kind: sum(history.seconds[kind] for history in histories) / total for kind in TIME_CLASSES
    }
    assert abs(sum(shares.values()) - 1.0) < 1e-6, shares
    return ClusterOutcome(
        shares,
        _up_at_least(histories, until_seconds),
        sum(history.failures for history in histories),
    )


def _up_at_least(histories: Sequence[LearnerHistory], until_seconds: float) -> tuple[float, ...]:
    """A sweep over all interval endpoints. On ties, an end sorts before a start."""
    begins = np.concatenate([np.array(history.intervals.begins) for history in histories])
    ends = np.concatenate([np.array(history.intervals.ends) for history in histories])
    edges = np.concatenate([ends, begins])
    changes = np.concatenate([-np.ones(len(ends), int), np.ones(len(begins), int)])
    order = np.argsort(edges, kind="stable")
    up = np.cumsum(changes[order])[:-1]
    lengths = np.diff(edges[order])
    times = [float(lengths[up >= k].sum()) for k in range(1, len(histories) + 1)]
    return (1.0, *(min(1.0, seconds / until_seconds) for seconds in times))
