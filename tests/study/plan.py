"""Which cases the study trains, and with which seeds. A case of several parts is trained once."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from streams.errors import AskedWrongly
from tests.study.cases import PARTS, StudyCase
from tests.study.quality_cases import QualityCase
from tests.study.quality_parts import (
    OPTIONAL,
    PARALLEL,
    PARALLEL_ADAMW,
    QUALITY_PARTS,
    RECIPE,
    RETESTED,
    UNTUNED,
)

AnyCase = StudyCase | QualityCase

ALL_PARTS: Mapping[str, Sequence[AnyCase]] = {
    **{name: cases() for name, cases in PARTS.items()},
    **QUALITY_PARTS,
}
SEEDS = 3
NOISE_SEEDS = 2  # for the first table of the ablations, which tells the noise of the others


def select_cases(parts: Sequence[str]) -> list[AnyCase]:
    """The distinct cases of `parts` (default: all). Raises AskedWrongly for an unknown part."""
    for part in parts:
        if part not in ALL_PARTS:
            raise AskedWrongly(f"the study has no part {part!r}; it has {', '.join(ALL_PARTS)}")
    by_name = {case.name: case for part in (parts or ALL_PARTS) for case in ALL_PARTS[part]}
    return list(by_name.values())


def planned_runs(cases: Sequence[AnyCase], seeds: int | None = None) -> list[tuple[AnyCase, int]]:
    """Pairs of case and seed, seed by seed."""
    runs = [(case, seed) for case in cases for seed in range(seeds or _default_seeds(case))]
    return sorted(runs, key=lambda run: run[1])


def _default_seeds(case: AnyCase) -> int:
    """Other lengths than 500 steps get one seed to save hours, except for the main comparisons."""
    if case in OPTIONAL:
        return 0
    if (
        isinstance(case, StudyCase) and case.codec == "q4" and case.steps_percent == 100
    ):  # scavenging
        return SEEDS
    if isinstance(case, StudyCase):
        return NOISE_SEEDS if case in ALL_PARTS["learners"] else 1
    if case in RETESTED:
        return 2 * SEEDS
    if case.steps == RECIPE.steps or case in ALL_PARTS["patches"]:
        return SEEDS
    compared = (RECIPE, UNTUNED, PARALLEL, PARALLEL_ADAMW)
    return SEEDS if case in (each.at(8000) for each in compared) else 1
