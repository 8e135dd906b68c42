"""Computes the records of a synthetic run from its opening, cluster and seed. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import cycle

from decodiloco.errors import ConfigInvalid
from decodiloco.store.opening import Opening, run_opened_event
from decodiloco.syncer.state import RULES_VERSION
from replay.goodput import draws
from replay.goodput.learner import simulate_learner
from replay.synthetic.cluster import SyntheticCluster, check_run_fits, inner_steps_of
from replay.synthetic.context import LearnerPlan
from replay.synthetic.run import SyntheticRun
from replay.synthetic.schedule import StepSchedule, from_availability, uninterrupted, with_failures
from streams.envelope import Envelope

STORE_URL = "memory://synthetic"  # a placeholder: readers use the store next to the tape
ATTEMPTS_MAX = 7  # each attempt doubles the time limit
EXTRA_DRAWS = 1 << 20  # offset that separates the random streams of extra learners
SLACK_STEPS = 200.0


def synthetic_records(opening: Opening, cluster: SyntheticCluster, seed: int) -> list[Envelope]:
    """The deterministic tape of a run, from `RunOpened` until the last learner leaves.

    Base learners are named `l00`, `l01`, ... and extra ones `x00`, ... Raises ConfigInvalid if the
    run does not fit the cluster, has no end, or does not finish within about 100 times its
    failure-free duration.
    """
    check_run_fits(opening.run, cluster)
    steps = inner_steps_of(opening.run, cluster.learners)
    seconds = (1.5 * steps + SLACK_STEPS) * max(cluster.step_seconds)
    for _ in range(ATTEMPTS_MAX):
        run = SyntheticRun(
            opening, run_opened_event(opening, STORE_URL, RULES_VERSION), cluster, seed
        )
        for plan in _learner_plans(cluster, opening.run.regions, seed, seconds):
            run.add_learner(plan)
        if run.play(seconds):
            return run.syncer.tape
        seconds *= 2.0
    state = run.syncer.state
    raise ConfigInvalid(
        f"run {opening.run.name} does not finish on this cluster: {state.step} merges and "
        f"{state.tokens:,} tokens after {seconds / 2.0:.3g} s; check that enough learners are up "
        "at the same time to reach the quorum"
    )


def _learner_plans(
    cluster: SyntheticCluster, regions: Sequence[str], seed: int, until_seconds: float
) -> Iterator[LearnerPlan]:
    region = cycle(regions)
    for number, step_seconds in enumerate(cluster.step_seconds):
        schedule = _schedule(cluster, seed, number, until_seconds)
        stream = draws.uniforms(seed, draws.TAPE, number)
        yield LearnerPlan(f"l{number:02}", next(region), step_seconds, schedule, stream)
    if cluster.availability is not None:
        step_seconds = cluster.median_step_seconds
        for number, schedule in enumerate(from_availability(cluster.availability, until_seconds)):
            stream = draws.uniforms(seed, draws.TAPE, EXTRA_DRAWS + number)
            yield LearnerPlan(f"x{number:02}", next(region), step_seconds, schedule, stream)


def _schedule(
    cluster: SyntheticCluster, seed: int, number: int, until_seconds: float
) -> StepSchedule:
    """Uses the same failures as `replay goodput` does for this learner and seed."""
    if cluster.failures is None:
        return uninterrupted()
    stream = draws.uniforms(seed, draws.LEARNER, number)
    return with_failures(simulate_learner(cluster.failures, number, until_seconds, stream))
