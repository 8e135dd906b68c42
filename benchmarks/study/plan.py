"""Which cases the study trains, and with which seeds. A case of several parts is trained once."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from benchmarks.study.cases import PARTS, StudyCase
from benchmarks.study.suite_cases import SUITE_PARTS, SuiteCase, seeds_of
from streams.errors import UsageError

AnyCase = StudyCase | SuiteCase

ALL_PARTS: Mapping[str, Sequence[AnyCase]] = {
    **{name: cases() for name, cases in PARTS.items()},
    **SUITE_PARTS,
}
SEEDS = 3
NOISE_SEEDS = 2  # for the first table of the ablations, which tells the noise of the others


def select_cases(parts: Sequence[str]) -> list[AnyCase]:
    """The distinct cases of `parts` (default: all). Raises UsageError for an unknown part."""
    for part in parts:
        if part not in ALL_PARTS:
            raise UsageError(f"the study has no part {part!r}; it has {', '.join(ALL_PARTS)}")
    by_name = {case.name: case for part in (parts or ALL_PARTS) for case in ALL_PARTS[part]}
    return list(by_name.values())


def planned_runs(cases: Sequence[AnyCase], seeds: int | None = None) -> list[tuple[AnyCase, int]]:
    """Pairs of case and seed, seed by seed."""
    runs = [(case, seed) for case in cases for seed in _seeds(case, seeds)]
    return sorted(runs, key=lambda run: run[1])


def _seeds(case: AnyCase, count: int | None) -> range:
    if isinstance(case, SuiteCase):
        usual = seeds_of(case)
        return range(usual[0], usual[0] + (count or len(usual)))
    if case.codec == "q4" and case.steps_percent == 100:  # scavenging
        return range(count or SEEDS)
    return range(count or (NOISE_SEEDS if case in ALL_PARTS["learners"] else 1))
