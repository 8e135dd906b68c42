"""All that defines a simulated run, as a value that can be stored. Nothing is drawn here."""

from __future__ import annotations

from dataclasses import dataclass

from decodiloco.config import RunConfig
from decodiloco.protocol.pace import quantile
from replay.world.fault_plan import Fault
from replay.world.model import IdlePlan, ToyModel

RUN = "world"


@dataclass(frozen=True, slots=True)
class LearnerConfig:
    """One learner's machine: seconds per step and per blob transfer, and tokens per step."""

    id: str
    region: str
    step_seconds: float
    transfer_seconds: float
    tokens: int


@dataclass(frozen=True, slots=True)
class ForkPlan:
    """`decodiloco fork` is called once the run has `after_merges`, or else after its end.

    It takes the oldest kept state of the last `merges_back`. `settings` are those of `--set`. The
    first `local_disks` learners have their disks on the machine of the command.
    """

    after_merges: int
    merges_back: int
    skips_data: bool
    local_disks: int
    settings: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class WorldScenario:
    """Settings, machines and faults. `seed` gives the model and the jitter of the running world.

    The run must reach `merges` merges. Faults are injected during the first `fault_seconds`.
    `rows` is the size of the model's large tensors, and `cache_mb` the syncers' setting.
    """

    seed: int
    merges: int
    rules: int
    run: RunConfig
    learners: tuple[LearnerConfig, ...]
    syncers: tuple[str, ...]
    mergers: tuple[str, ...]
    merge_seconds: float
    fault_seconds: float
    rows: int
    cache_mb: int
    faults: tuple[Fault, ...] = ()
    fork: ForkPlan | None = None
    idle: IdlePlan | None = None

    @property
    def merge_every_seconds(self) -> float:
        """Without faults there is a merge about so often, or more often."""
        run, learners = self.run, self.learners
        return max(seconds_per_merge(run, learners), _seconds_per_quorum(run, learners))

    @property
    def pass_seconds(self) -> float:
        """About how long it takes until every fragment has had another version."""
        return self.run.fragments * self.merge_every_seconds

    def model(self, noise_seed: int = 0) -> ToyModel:
        """A new model with the parameters of the opening."""
        return ToyModel(self.run.fragments, self.seed, noise_seed, self.rows)


def seconds_per_merge(run: RunConfig, learners: tuple[LearnerConfig, ...]) -> float:
    """The estimated time between merges: the pace, or the duration of overlapping rounds."""
    steps = [learner.step_seconds for learner in learners]
    step_seconds = quantile(steps, run.window.pace_quantile)
    round_seconds = step_seconds + 2 * learners[0].transfer_seconds
    inner_steps = run.adapt.inner_steps_max or run.inner_steps
    return max(step_seconds * inner_steps / run.fragments, round_seconds / run.fragments)


def _seconds_per_quorum(run: RunConfig, learners: tuple[LearnerConfig, ...]) -> float:
    """About how long it takes until K learners have answered: with few fast ones it sets the pace.

    An automatic overlap of rounds is counted as none.
    """
    steps = sorted(learner.step_seconds for learner in learners)
    overlap = 1 if run.window.overlap == "auto" else min(run.window.overlap, run.fragments)
    return (steps[run.quorum - 1] + 2 * learners[0].transfer_seconds) / overlap
