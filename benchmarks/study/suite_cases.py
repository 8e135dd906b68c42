"""The cases of study.md: today's defaults on each model of the suite, and their controls."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

from decodiloco.merge.outer_steps.warmup import ISOTROPIC_WARMUP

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
    """`plain` is a loop without decodiloco. `batches`, `rate` and `length` multiply the task's.

    `disturbance` selects a cluster of `benchmarks.study.uneven`.
    """

    task: str
    learners: int = 2
    method: Literal["default", "nesterov", "plain"] = "default"
    batches: float = 1
    rate: float = 1
    length: float = 1
    codec: str = "q4"
    has_constant_rate: bool = False
    disturbance: str = ""
    inner_steps: int = 0  # H, if it is set

    @property
    def name(self) -> str:
        """The key in results.jsonl. It names the default step, so a new one is trained anew."""
        step = ISOTROPIC_WARMUP.known_answer[:6] if self.method == "default" else self.method
        sizes = (
            f"M={self.learners} batches={self.batches:g} rate={self.rate:g} length={self.length:g}"
        )
        schedule = " constant" if self.has_constant_rate else ""
        schedule += f" H={self.inner_steps}" if self.inner_steps else ""
        return f"{self.task} {step} {sizes}{schedule} {self.codec} {self.disturbance}".strip()

    @property
    def alone(self) -> SuiteCase:
        """One machine that takes as many steps as each learner."""
        return replace(self, learners=1, method="plain")

    @property
    def parallel(self) -> SuiteCase:
        rate = PARALLEL_RATES.get((self.task, self.learners), 1)
        return replace(self.alone, batches=self.learners * self.batches, rate=rate)

    @property
    def undivided(self) -> SuiteCase:
        """One learner with the batches of all."""
        return replace(self, learners=1, batches=self.learners)

    @property
    def undisturbed(self) -> SuiteCase:
        return replace(self, disturbance="")

    @property
    def nesterov(self) -> SuiteCase:
        return replace(self, method="nesterov")


LANGUAGE_ROWS = [SuiteCase(task, m) for task in ("decoder", "llama") for m in (2, 4, 8)]
SMALL_ROWS = [SuiteCase(task) for task in ("conv", "mlp", "tuning", "lora")]
MUON_ROWS = [SuiteCase("muon", length=0.25), SuiteCase("muon", 8)]
ROWS = [*LANGUAGE_ROWS, SuiteCase("large"), *MUON_ROWS, *SMALL_ROWS]
NESTEROV_ROWS = [row for row in ROWS if row.learners == 2 or row.task == "muon"]

DETUNED = {
    "a tenth of the learning rate": {"rate": 0.1},
    "half the learning rate": {"rate": 0.5},
    "twice the learning rate": {"rate": 2},
    "a constant learning rate": {"has_constant_rate": True},
    "a quarter of the steps": {"length": 0.25},
}
DETUNED_ROWS = {
    row: [replace(row, **change) for change in DETUNED.values()]
    for row in (SuiteCase("decoder"), SuiteCase("llama"), *SMALL_ROWS)
}
CODED = [SuiteCase("decoder", codec=codec) for codec in ("fp32", "q4", "q2")]

_llama = partial(SuiteCase, "llama")
_sooner = _llama(length=0.555, disturbance="line")
UNEVEN_ROWS = [
    ("failures of 1.2 M chips", _llama(4, disturbance="failures"), "undisturbed", _llama(4)),
    ("the same", _llama(8, disturbance="failures"), "undisturbed", _llama(8)),
    (
        "half of the merges missed",
        _llama(4, disturbance="missed"),
        "H = 48",
        _llama(4, inner_steps=48),
    ),
    ("two outages, 72 % of the run", _llama(disturbance="outages"), "undisturbed", _llama()),
    (
        "two outages, 24 % of 3,000 steps",
        _llama(length=3, disturbance="outages"),
        "undisturbed",
        _llama(length=3),
    ),
    ("the second is ten times slower", _llama(disturbance="slow"), "one learner", _llama(1)),
    (
        "the second has a quarter of the batch",
        _llama(disturbance="small"),
        "one learner",
        _llama(1),
    ),
    ("home connection, 1.8 times sooner", _sooner, "one learner", _llama(1)),
    ("the same", _sooner, "one machine", _llama().alone),
    ("the same on a fast network", _sooner.undisturbed, "one learner", _llama(1)),
    ("the same, both batches on one", _sooner.undisturbed.undivided, "one learner", _llama(1)),
    (
        "home connection, 1.25 times sooner",
        replace(_sooner, length=0.8),
        "one learner",
        _llama(1),
    ),
]
"""Each case and its control, with their labels."""

BORROWED_ROWS = [
    _llama(4, disturbance="extra"),
    _llama(2, batches=0.25, rate=0.5, length=2, disturbance="extra"),
]
KINDS = ("prose", "code", "C++", "numbers")
EXPERTS = SuiteCase("experts", 4)

SUITE_PARTS = {
    "suite": [case for row in ROWS for case in (row, row.parallel, row.alone, row.undivided)],
    "steps": [case for row in NESTEROV_ROWS for case in (row, row.nesterov)],
    "detuned": [
        case
        for rows in DETUNED_ROWS.values()
        for row in rows
        for case in (row, row.alone, row.nesterov)
    ],
    "patches": CODED,
    "uneven": [case for _, row, _, control in UNEVEN_ROWS for case in (row, control)],
    "borrowed": [
        case
        for row in BORROWED_ROWS
        for each in (row, row.undisturbed)
        for case in (each, each.parallel)
    ],
    "experts": [EXPERTS, EXPERTS.parallel],
}


def seeds_of(case: SuiteCase) -> tuple[int, ...]:
    """Costly cases and side questions get one seed."""
    is_undivided = any(case == row.undivided for row in ROWS)
    is_costly = case.task == "large" or case == MUON_ROWS[-1].nesterov
    has_one = is_undivided or is_costly or case.codec != "q4" or case in SUITE_PARTS["detuned"]
    return SEEDS[:1] if has_one else SEEDS
