"""Clusters whose merges are uneven: with failures, absences, weak learners or borrowed ones."""

from __future__ import annotations

from dataclasses import replace

from benchmarks.study.cases import StudyCase
from benchmarks.study.settings import Study, trial_of
from benchmarks.study.suite_cases import SuiteCase
from replay.goodput.synthetic_cluster import SyntheticCluster, SyntheticLine

OUTAGE_STEPS = 15 * 24
EXTRA_PERCENT = 100
SECOND_SHARES = {"slow": 0.1, "small": 0.25}
HOME_LINE = tuple(rate * 0.3 / 24e6 / 8 for rate in (20e6, 100e6))
"""Bytes per parameter and step: 20 Mbit/s up and 100 down, 24 M parameters, steps of 0.3 s."""


def cluster_of(case: SuiteCase, steps: int, parameters: int) -> SyntheticCluster:
    """For a run of about so many steps."""
    kind = case.disturbance
    machines = StudyCase(
        learners=case.learners,
        chips=1_200_000 if kind == "failures" else 0,
        extra_percent=EXTRA_PERCENT if kind == "extra" else 0,
    )
    cluster = trial_of(machines, Study().model_copy(update={"steps": steps})).cluster
    step, between = cluster.median_step_seconds, (steps - 2 * OUTAGE_STEPS) / 3
    begins = between, 2 * between + OUTAGE_STEPS
    changes = {
        "missed": {"missing": case.learners // 2},
        "outages": {
            "store_outages": tuple((at * step, (at + OUTAGE_STEPS) * step) for at in begins)
        },
        "line": {"lines": (SyntheticLine(1, *(each * parameters / step for each in HOME_LINE)),)},
        "slow": {"step_seconds": (step, step / SECOND_SHARES["slow"])},
        "small": {"batch_shares": (1.0, SECOND_SHARES["small"])},
    }
    return replace(cluster, has_constant_rate=case.has_constant_rate, **changes.get(kind, {}))


def full_learners(case: SuiteCase) -> float:
    """The batches that the case trains in the time of a step, without failures or extras."""
    return case.learners - 1 + SECOND_SHARES.get(case.disturbance, 1)


def batch_schedule(batch: int, steps: int, extra_percent: int) -> list[int]:
    """The batches of data parallelism with extra machines for the same half of the work."""
    sizes, total, done = [], batch * steps, 0
    while done < total:
        is_night = 2 * Study().days * done // total % 2
        sizes.append(min(total - done, batch + is_night * batch * extra_percent // 100))
        done += sizes[-1]
    return sizes
