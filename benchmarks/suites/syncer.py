"""The CPU time of a real syncer that serves simulated learners, each with a tiny delta a second."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.figures import Figure
from benchmarks.load.cluster import LoadCluster

LEARNERS = 512
STEP_SECONDS = 1.0
WARM_SECONDS = 12.0  # the syncer loads its compiled kernels after its first merge
MEASURED_SECONDS = 7.0


def figures() -> Iterator[Figure]:
    with LoadCluster(STEP_SECONDS) as cluster:
        cluster.start_syncer()
        counts = cluster.play(LEARNERS, WARM_SECONDS, MEASURED_SECONDS)
    # By the deltas that were admitted, so that a syncer does not gain by falling behind.
    seconds_per_round = counts.syncer_seconds / counts.deltas * LEARNERS
    name = f"The syncer's CPU time for a round of {LEARNERS} learners"
    yield Figure(name, 1e3 * seconds_per_round, 1e3 * STEP_SECONDS, "ms", "the round")
