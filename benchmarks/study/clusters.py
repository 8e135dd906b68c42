"""The simulated clusters of the study. Step and network times are those of `replay goodput`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from decodiloco.config import RunConfig
from decodiloco.errors import ConfigInvalid
from replay.goodput.scavenging import extra_by_work
from replay.goodput.settings import Scenario
from replay.goodput.synthetic_cluster import SyntheticCluster, cluster_of

SCAVENGING_BASE = 4
SLOWER_PERCENT, SPREAD = 18, 0.1  # the paper's table 5: half of the learners, and noise on all
JITTER = 0.02


@dataclass(frozen=True, slots=True)
class Trial:
    """A cluster with a quorum and a grace window."""

    cluster: SyntheticCluster
    quorum: int = 1
    gamma: float = 0.8

    def run_of(self, run: RunConfig, sequences: int, steps: int) -> RunConfig:
        """Configures `run` for `steps` steps with a global batch of `sequences`.

        All trials thus train equal tokens, as in the paper. Raises ConfigInvalid if the number of
        base learners does not divide `sequences`.
        """
        if sequences % self.cluster.learners:
            raise ConfigInvalid(
                f"a batch of {sequences} is not divisible among {self.cluster.learners} learners"
            )
        fields: dict[str, Any] = run.model_dump()
        fields["quorum"] = self.quorum
        fields["learners_min"] = self.cluster.learners
        fields["window"] |= {
            "gamma": self.gamma,
            "step_seconds": self.cluster.median_step_seconds,
            "upload_seconds": max(self.cluster.upload_seconds, 1e-3),
        }
        fields["training"]["batch_sequences"] = sequences // self.cluster.learners
        fields["end"] = {"tokens": sequences * steps * run.model.context}
        return RunConfig.model_validate(fields)


def homogeneous(learners: int, chips: int, big_steps: float = 1.0) -> Trial:
    """Learners of equal speed. `chips=0` disables failures."""
    scenario = _scenario(learners, chips, JITTER)
    return Trial(cluster_of(scenario, big_steps, failing=chips > 0))


def heterogeneous(learners: int = 8) -> tuple[Trial, Trial, Trial]:
    """Every other learner slower: K = M without grace, K = 1 without, K = 1 with (table 5)."""
    scenario = _scenario(learners, 0, SPREAD)
    speeds = (1.0, 1.0 - SLOWER_PERCENT / 100)
    unequal = scenario.cluster.model_copy(update={"speeds": speeds})
    cluster = cluster_of(scenario.model_copy(update={"cluster": unequal}), failing=False)
    return Trial(cluster, quorum=learners, gamma=0.0), Trial(cluster, gamma=0.0), Trial(cluster)


def scavenging(percent: int, steps: int, days: int = 4, learners: int = SCAVENGING_BASE) -> Trial:
    """`percent` % more learners for half of the work, in `days` day-night cycles (table 4).

    `steps` is the length of the run without extra learners. Raises ConfigInvalid if the number of
    extra learners is fractional.
    """
    scenario = _scenario(learners, 0, JITTER)
    extra = learners * percent / 100
    if extra != round(extra):
        raise ConfigInvalid(f"{percent} % of {learners} learners is not a whole number")
    day_seconds = steps * scenario.costs.step_seconds / days
    availability = extra_by_work(float(learners), extra, day_seconds) if extra else None
    return Trial(cluster_of(scenario, failing=False, availability=availability))


def study_scenario(learners: int, chips: int) -> Scenario:
    """An elastic cluster with the defaults of `replay goodput`."""
    return Scenario().with_cluster(learners, True, chips or Scenario().cluster.chips)


def _scenario(learners: int, chips: int, jitter: float) -> Scenario:
    scenario = study_scenario(learners, chips)
    sync = scenario.sync.model_copy(update={"jitter": jitter})
    return scenario.model_copy(update={"sync": sync})
