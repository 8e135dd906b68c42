"""The inputs of the syncer and the learners of a synthetic run."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from decodiloco.store.opening import Opening
from replay.synthetic.cluster import SyntheticCluster
from replay.synthetic.manifests import PlaceholderManifests
from replay.synthetic.schedule import StepSchedule
from replay.synthetic.scheduler import Scheduler


class SyntheticContext:
    """The settings, clock and manifests that all processes share."""

    def __init__(self, opening: Opening, cluster: SyntheticCluster, seed: int) -> None:
        self.opening, self.config, self.cluster = opening, opening.run, cluster
        self.scheduler = Scheduler()
        self.manifests = PlaceholderManifests(opening, seed)


@dataclass(frozen=True, slots=True)
class LearnerPlan:
    """The inputs of one learner. Its incarnations share the random stream `draws`."""

    learner: str
    region: str
    step_seconds: float
    schedule: StepSchedule
    draws: Iterator[float]
