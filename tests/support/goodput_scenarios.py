"""Seeded scenarios for tests of the goodput model."""

from __future__ import annotations

from blake3 import blake3

from replay.goodput.experiments import simulate_histories
from replay.goodput.learner import ClusterOutcome, summarize_learners
from replay.goodput.settings import Scenario, parse_scenario

NO_FAILURES = "failures.mtbi_years=1e9"


def scenario(*settings: str) -> Scenario:
    """The default scenario with some settings."""
    return parse_scenario(settings, {})


def outcome(config: Scenario, seconds: float, seed: int = 0) -> ClusterOutcome:
    return summarize_learners(simulate_histories(config, seconds, seed), seconds)


def digest() -> str:
    """The digest of one fixed simulation, for comparison between processes."""
    histories = simulate_histories(scenario("cluster.chips=600000"), 20_000.0, seed=5)
    return blake3(repr(histories).encode()).hexdigest()
