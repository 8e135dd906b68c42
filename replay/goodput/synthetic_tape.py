"""`replay goodput --tape`: writes a synthetic tape for a goodput scenario."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from decodiloco.config import load_config
from decodiloco.errors import ConfigInvalid
from decodiloco.local.availability import Availability
from replay.goodput.settings import DAY_SECONDS, Scenario
from replay.synthetic.cluster import (
    SyntheticCluster,
    big_steps_for,
    check_same_rounds,
    cluster_of,
    inner_steps_of,
)
from replay.synthetic.write_run import write_synthetic


@dataclass(frozen=True, slots=True)
class TapeRequest:
    """The options of `--tape`. If `failures` is None, time is not scaled."""

    folder: Path
    config: Path
    failures: float | None
    seed: int


def write_tape(
    scenario: Scenario, request: TapeRequest, availability: Availability | None
) -> dict[str, object]:
    """Writes the tape and returns the summary that `--json` prints.

    With `availability`, no chips fail, as in the scavenging model. Raises ConfigInvalid if the
    options, the run and the cluster are incompatible.
    """
    run = load_config(request.config).run
    check_same_rounds(run, scenario)
    steps = inner_steps_of(run, scenario.cluster.learners)
    big_steps = 1.0
    if request.failures is not None:
        if availability is not None:
            raise ConfigInvalid(
                "--failures cannot be combined with --scavenge, where no chips fail"
            )
        big_steps = big_steps_for(scenario, request.failures, steps)
    cluster = _scaled_cluster(scenario, big_steps, steps, availability)
    written = asdict(write_synthetic(request.folder, run, cluster, request.seed))
    written["tape"] = str(written["tape"])
    written["goodput"] = round(100 * float(written["goodput"]), 3)
    return {**written, "inner_steps": round(steps, 3), "big_steps": big_steps}


def summary_lines(run_file: Path, summary: dict[str, object]) -> Iterator[str]:
    """Formats the result of `write_tape`."""
    yield (
        f"{summary['tape']}: {summary['events']} events, {summary['merges']} merges, "
        f"{summary['lives']} incarnations, {summary['tokens']:,} tokens in "
        f"{summary['run_seconds']:,.0f} simulated seconds"
    )
    yield (
        f"goodput {summary['goodput']:.1f} %; about {summary['inner_steps']:.0f} inner steps per "
        f"learner, each representing {summary['big_steps']:.3g} cluster steps (config {run_file})"
    )


def _scaled_cluster(
    scenario: Scenario, big_steps: float, steps: float, availability: Availability | None
) -> SyntheticCluster:
    if availability is None:
        return cluster_of(scenario, big_steps)
    base_seconds = steps * scenario.costs.step_seconds
    scale = base_seconds / (scenario.scavenging.budget_days * DAY_SECONDS)
    spans = tuple((length * scale, learners) for length, learners in availability.spans)
    return cluster_of(scenario, failing=False, availability=Availability(spans))
