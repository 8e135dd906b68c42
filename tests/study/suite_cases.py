"""The cases of study.md: today's defaults on each model of the suite, and their controls."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal

from decodiloco.merge.outer_steps.isotropic import ISOTROPIC

SEEDS = (11, 12, 13)  # defaults and rates were chosen on 0 to 2

PARALLEL_RATES = {
    ("llama", 2): 0.5,
    ("conv", 2): 2,
    ("muon", 2): 2,
    ("mlp", 2): 4,
    ("lora", 2): 2,
    ("decoder", 8): 2,
    ("llama", 8): 2,
    ("muon", 8): 2,
}
"""The best power of two for data parallelism, as a multiple of the task's rate, if it is not 1."""


@dataclass(frozen=True)
class SuiteCase:
    """`plain` is a loop without decodiloco. `batches`, `rate` and `length` multiply the task's."""

    task: str
    learners: int = 2
    method: Literal["default", "nesterov", "plain"] = "default"
    batches: int = 1
    rate: float = 1
    length: float = 1
    codec: str = "q4"
    has_constant_rate: bool = False

    @property
    def name(self) -> str:
        """The key in results.jsonl. It names the default step, so a new one is trained anew."""
        step = ISOTROPIC.known_answer[:6] if self.method == "default" else self.method
        sizes = (
            f"M={self.learners} batches={self.batches} rate={self.rate:g} length={self.length:g}"
        )
        schedule = " constant" if self.has_constant_rate else ""
        return f"{self.task} {step} {sizes}{schedule} {self.codec}"

    @property
    def alone(self) -> SuiteCase:
        """One machine that takes as many steps as each learner."""
        return replace(self, learners=1, method="plain")

    @property
    def parallel(self) -> SuiteCase:
        rate = PARALLEL_RATES.get((self.task, self.learners), 1)
        return replace(self.alone, batches=self.learners, rate=rate)

    @property
    def undivided(self) -> SuiteCase:
        """One learner with the batches of all."""
        return replace(self, learners=1, batches=self.learners)

    @property
    def nesterov(self) -> SuiteCase:
        return replace(self, method="nesterov")


LANGUAGE_ROWS = [SuiteCase(task, m) for task in ("decoder", "llama") for m in (2, 4, 8)]
SMALL_ROWS = [SuiteCase(task) for task in ("conv", "mlp", "tuning", "lora")]
MUON_ROWS = [SuiteCase("muon", length=0.25), SuiteCase("muon", 8)]
ROWS = [*LANGUAGE_ROWS, SuiteCase("large"), *MUON_ROWS, *SMALL_ROWS]
NESTEROV_ROWS = [row for row in ROWS if row.learners == 2 or row.task == "muon"]

DETUNED = {
    "a tenth of the rate": {"rate": 0.1},
    "half the rate": {"rate": 0.5},
    "twice the rate": {"rate": 2},
    "a constant rate": {"has_constant_rate": True},
    "a quarter of the steps": {"length": 0.25},
}
DETUNED_ROWS = {
    row: [replace(row, **change) for change in DETUNED.values()]
    for row in (SuiteCase("decoder"), SuiteCase("llama"), *SMALL_ROWS)
}
CODED = [SuiteCase("decoder", codec=codec) for codec in ("fp32", "q4", "q2")]

SUITE_PARTS = {
    "headline": [case for row in LANGUAGE_ROWS for case in (row, row.parallel, row.alone)],
    "suite": [case for row in ROWS for case in (row, row.parallel, row.alone, row.undivided)],
    "steps": [case for row in NESTEROV_ROWS for case in (row, row.nesterov)],
    "detuned": [
        case
        for rows in DETUNED_ROWS.values()
        for row in rows
        for case in (row, row.alone, row.nesterov)
    ],
    "patches": CODED,
}


def seeds_of(case: SuiteCase) -> tuple[int, ...]:
    """Costly cases and side questions get one seed."""
    is_undivided = case.method == "default" and case.learners == 1
    is_costly = case.task == "large" or case == MUON_ROWS[-1].nesterov
    has_one = is_undivided or is_costly or case.codec != "q4" or case in SUITE_PARTS["detuned"]
    return SEEDS[:1] if has_one else SEEDS
