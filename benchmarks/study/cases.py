"""The cases of ablations.md, grouped into parts."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from typing import Literal

MergeRule = Literal["radial", "mean"]
AdoptionMode = Literal["overwrite", "carry", "blend"]
DeltaCodec = Literal["fp32", "bf16", "int8", "int4", "q4"]

RULES: tuple[MergeRule, ...] = ("mean", "radial")
ADOPTED: tuple[AdoptionMode, ...] = ("overwrite", "carry", "blend")
CHIPS = (0, 1_200_000, 2_400_000)
LEARNERS = (2, 4, 8, 16)
TRANSFERS_STEPS = (0.2, 1.0, 3.0)
MOMENTA = (0.0, 0.5, 0.9)
INNER_STEPS = (6, 12, 24, 48)
EXTRA_PERCENT = (0, 25, 50, 100, 300)
SAME_TIME_PERCENT = {25: 90, 50: 83, 100: 75, 300: 62}  # steps that the base trains in that time


@dataclass(frozen=True, slots=True)
class StudyCase:
    """One configuration. Field names and defaults determine `name`, which results.jsonl stores.

    `learners=1` is elastic data parallelism, and `chips=0` disables failures. `slower_percent`
    slows half of the learners. `extra_percent` adds learners for half of the work. `steps_percent`
    scales the token budget. `feedback=None` uses the codec's default.
    """

    learners: int = 4
    chips: int = 0
    rule: MergeRule = "radial"
    embedding_rule: MergeRule = "mean"
    quorum: int = 1
    grace: bool = True
    slower_percent: int = 0
    transfer_steps: float = 0.2
    adopted: AdoptionMode = "overwrite"
    momentum: float = 0.5
    inner_steps: int = 12
    extra_percent: int = 0
    steps_percent: int = 100
    codec: DeltaCodec = "bf16"
    feedback: bool | None = None

    @property
    def name(self) -> str:
        """The fields that differ from the defaults, such as `learners=8 rule=mean`."""
        differences = [
            f"{field.name}={value:g}" if isinstance(value, float) else f"{field.name}={value}"
            for field in fields(self)
            if (value := getattr(self, field.name)) != field.default or field.name == "learners"
        ]
        return " ".join(differences)

    @property
    def learners_max(self) -> int:
        """Base learners plus extra learners."""
        if self.is_data_parallel:
            return 1
        return self.learners + round(self.learners * self.extra_percent / 100)

    @property
    def is_data_parallel(self) -> bool:
        return self.learners == 1


BASE = StudyCase()
DEFAULTS = StudyCase(adopted="carry", codec="q4")
"""The base case with the adoption and the codecs of a new run."""


def learners_cases() -> list[StudyCase]:
    """Numbers of learners under failures, and data parallelism (paper table 11)."""
    return [StudyCase(learners=m, chips=chips) for m in (1, *LEARNERS) for chips in CHIPS]


def rules_cases() -> list[StudyCase]:
    """Merge rules of model and embedding (paper tables 8 and 9)."""
    return [
        StudyCase(learners=m, rule=rule, embedding_rule=embedding)
        for m in (8, 16)
        for rule in RULES
        for embedding in RULES
    ]


def quorum_cases() -> list[StudyCase]:
    """Quorum and grace where half of the learners are slower (paper table 5)."""
    return [
        StudyCase(learners=8, quorum=8, grace=False, slower_percent=18),
        StudyCase(learners=8, quorum=1, grace=False, slower_percent=18),
        StudyCase(learners=8, quorum=1, grace=True, slower_percent=18),
        StudyCase(learners=8),
    ]


def adoption_cases() -> list[StudyCase]:
    """Adoption modes by transfer time."""
    return [
        StudyCase(adopted=kind, transfer_steps=steps)
        for steps in TRANSFERS_STEPS
        for kind in ADOPTED
    ]


def momentum_cases() -> list[StudyCase]:
    """Outer momentum against H."""
    return [StudyCase(momentum=mu, inner_steps=steps) for mu in MOMENTA for steps in INNER_STEPS]


def scavenging_cases() -> list[StudyCase]:
    """Extra learners for half of the work (paper table 4), and their two controls."""
    return [
        *(replace(DEFAULTS, extra_percent=percent) for percent in EXTRA_PERCENT),
        *(replace(DEFAULTS, steps_percent=percent) for percent in SAME_TIME_PERCENT.values()),
        *(replace(DEFAULTS, learners=1, extra_percent=percent) for percent in EXTRA_PERCENT),
    ]


def codecs_cases() -> list[StudyCase]:
    """Delta codecs with and without error feedback (paper section D.3)."""
    return [
        StudyCase(codec="fp32"),
        BASE,
        StudyCase(feedback=True),
        StudyCase(codec="int8"),
        StudyCase(codec="int8", feedback=True),
        StudyCase(codec="int4"),
        StudyCase(codec="int4", feedback=False),
    ]


PARTS = {
    "learners": learners_cases,
    "rules": rules_cases,
    "quorum": quorum_cases,
    "adoption": adoption_cases,
    "momentum": momentum_cases,
    "scavenging": scavenging_cases,
    "codecs": codecs_cases,
}
