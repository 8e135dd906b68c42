"""The speed of the goodput simulation, in failures and merges per second."""

from __future__ import annotations

from collections.abc import Iterator

from replay.goodput.experiments import simulate_rounds
from replay.goodput.settings import DAY_SECONDS
from tests.bench.figures import Figure, rate_of
from tests.support.goodput_scenarios import outcome, scenario

DAYS = 28


def figures(quick: bool) -> Iterator[Figure]:
    """28 days of 2.4 million chips (quick: 7), and rounds on top for a quarter of a day."""
    days = DAYS // 4 if quick else DAYS
    settings = scenario("cluster.chips=2400000")
    failures = outcome(settings, days * DAY_SECONDS).failures
    yield rate_of(
        f"goodput: 2.4 M chips, {days} days", "failures/s", failures,
        lambda: outcome(settings, days * DAY_SECONDS),
    )  # fmt: skip
    merges = simulate_rounds(settings, 0.25, 0).merges
    yield rate_of(
        "goodput: rounds of 8 learners",
        "merges/s",
        merges,
        lambda: simulate_rounds(settings, 0.25, 0),
    )
