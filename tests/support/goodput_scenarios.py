"""Lives and scenarios for the tests of the goodput model, from seeds."""

from __future__ import annotations

from blake3 import blake3

from replay.goodput import draws
from replay.goodput.cluster import ClusterOutcome, simulate_learners, summarize_learners
from replay.goodput.learner import LearnerHistory
from replay.goodput.settings import Scenario, parse_scenario

SAFE = "failures.mtbi_years=1e9"


def scenario(*settings: str) -> Scenario:
    """The default scenario with some settings."""
    return parse_scenario(settings, {})


def lives(told: Scenario, seconds: float, seed: int = 0) -> list[LearnerHistory]:
    """The lives of all its learners."""
    learners = range(told.cluster.learners)
    return simulate_learners(
        told, seconds, [draws.uniforms(seed, draws.LEARNER, m) for m in learners]
    )


def outcome(told: Scenario, seconds: float, seed: int = 0) -> ClusterOutcome:
    """What those lives come to."""
    return summarize_learners(lives(told, seconds, seed), seconds)


def digest() -> str:
    """Of some lives, to the last bit: equal in every process."""
    told = lives(scenario("cluster.chips=600000"), 20_000.0, seed=5)
    return blake3(
        repr([(one.seconds, one.intervals, one.failures) for one in told]).encode()
    ).hexdigest()
