"""The rows of the tables in study.md, codecs.md and the README."""

from __future__ import annotations

from dataclasses import replace

from tests.study.quality_cases import Method, QualityCase

ADAMW = "training.optimizer=adamw training.lr=0.008"
SELDOM = "inner_steps=12 fragments=6"
OFTEN = "inner_steps=6 fragments=3"
RECIPE = QualityCase()
PARALLEL = QualityCase("parallel", is_tuned_for_parallel=True)
PARALLEL_ADAMW = QualityCase("parallel", overrides=ADAMW)
UNTUNED = QualityCase(
    overrides=f"{SELDOM} outer.lr=0.7 outer.momentum=0.5", is_tuned_for_parallel=True
)
"""Learners with the inner settings of data parallelism and the outer settings of AdamW."""


def untuned_with(overrides: str = "", method: Method = "decoupled") -> QualityCase:
    return replace(UNTUNED, method=method, overrides=f"{UNTUNED.overrides} {overrides}")


SYNCHRONOUS = untuned_with(method="synchronous")
FAILING = QualityCase(learners=8, chips=2_400_000)

LENGTHS = (500, 2000, 8000)
LENGTH_ROWS = {
    "data parallel, AdamW": PARALLEL_ADAMW,
    "data parallel, Muon": PARALLEL,
    "the same with the learners' inner settings": QualityCase("parallel"),
    "2 learners": QualityCase(learners=2),
    "4 learners": RECIPE,
    "8 learners": QualityCase(learners=8),
    "8 learners, 2.4 M chips": FAILING,
    **{f"{m} learners, untuned": replace(UNTUNED, learners=m) for m in (2, 4, 8)},
}

REFERENCE_ROWS = [
    (replace(SYNCHRONOUS, learners=m), replace(UNTUNED, learners=m, chips=1_200_000, codec="q4"))
    for m in (1, 2, 4, 8)
]

CANDIDATE_ROWS = {
    "none": UNTUNED,
    "AdamW, overwrite, mean for embeddings": replace(
        untuned_with(f"{ADAMW} adoption.carry=false merge.embedding_rule=mean"),
        is_tuned_for_parallel=False,
    ),
    "half the inner rate": replace(UNTUNED, lr_factor=0.5),
    "overwrite in place of carry": untuned_with("adoption.carry=false"),
    "mean except for embeddings, rate 0.8, momentum 0.75": untuned_with(
        "merge.rule=mean merge.embedding_rule=radial outer.lr=0.8 outer.momentum=0.75"
    ),
    "outer rate 0.5, momentum 0.7": untuned_with("outer.lr=0.5 outer.momentum=0.7"),
    "the recipe: H = 6, P = 3, outer rate 0.45, momentum 0.7, decay 0.05": RECIPE,
    "the recipe with P = 6": QualityCase(overrides="inner_steps=6 fragments=6"),
    "plain loop: outer rate rising to 1, momentum 0.4": untuned_with(
        "outer.momentum=0.4", "rising"
    ),
    "plain loop: mean of the last 4 versions": untuned_with(method="averaged"),
    "plain loop: last tenth data parallel": untuned_with(method="tail"),
}

FULL_SIZE = QualityCase(learners=3, steps=300, is_full_size=True)
AUTO_COLUMNS = {
    "300 steps": RECIPE.at(300),
    "1,000 steps": RECIPE.at(1000),
    "3,000 steps": RECIPE.at(3000),
    "300 steps, model of `init`": FULL_SIZE,
}
AUTO_ROWS = {
    "`auto`": RECIPE,
    "half the inner rate": QualityCase(lr_factor=0.5),
    "twice the inner rate": QualityCase(lr_factor=2),
    "H = 6, P = 3": QualityCase(overrides=OFTEN),
    "H = 12, P = 6": QualityCase(overrides=SELDOM),
    "untuned": UNTUNED,
    "untuned, half the inner rate": replace(UNTUNED, lr_factor=0.5),
    "untuned, twice the inner rate": replace(UNTUNED, lr_factor=2),
    "untuned, outer rate 0.5": untuned_with("outer.lr=0.5"),
}
LONG_ADAMW = {
    mu: QualityCase(
        steps=3000, overrides=f"{ADAMW} inner_steps=24 outer.lr=0.7 outer.momentum={mu}"
    )
    for mu in (0.5, 0.9)
}

CODED = ("q4", "q2")
UNCODED_ROWS = {
    "Muon, the recipe": QualityCase(steps=2000, codec="fp32"),
    "AdamW, rate 0.004": QualityCase(
        steps=2000, overrides="training.optimizer=adamw training.lr=0.004", codec="fp32"
    ),
}
RETESTED = [replace(UNCODED_ROWS["Muon, the recipe"], codec=codec) for codec in ("fp32", "q4")]
"""The stretch of q4 was chosen on their first three seeds, so they get three more."""

MUON_Q4, ADAMW_Q4 = (replace(case, codec="q4") for case in UNCODED_ROWS.values())
SHORT_Q4 = QualityCase(codec="q4")
OWN_LOOP = replace(
    ADAMW_Q4, overrides=f"{ADAMW_Q4.overrides} inner_steps=24 merge.embedding_rule=mean"
)
HEADLINE_ROWS = [
    MUON_Q4,
    replace(MUON_Q4, codec="q2"),
    ADAMW_Q4,
    OWN_LOOP,
    SHORT_Q4,
    RECIPE,
    QualityCase(learners=8),
    RECIPE.at(8000),
]


def auto_case(row: QualityCase, column: QualityCase) -> QualityCase:
    return replace(
        row, learners=column.learners, steps=column.steps, is_full_size=column.is_full_size
    )


OPTIONAL = [
    SHORT_Q4,
    OWN_LOOP,
    *(QualityCase(learners=m, steps=8000) for m in (2, 8)),
    FAILING.at(8000),
    *(QualityCase(steps=3000, lr_factor=factor) for factor in (0.5, 2)),
    QualityCase(steps=3000, overrides=OFTEN),
    *(replace(FULL_SIZE, lr_factor=factor) for factor in (0.5, 2)),
    replace(FULL_SIZE, overrides=SELDOM),
]
"""Runs that only `--seeds` trains."""

QUALITY_PARTS = {
    "headline": HEADLINE_ROWS,
    "length": [case.at(steps) for steps in LENGTHS for case in LENGTH_ROWS.values()],
    "reference": [case for row in REFERENCE_ROWS for case in row],
    "candidates": [*CANDIDATE_ROWS.values(), SYNCHRONOUS],
    "auto": [auto_case(row, each) for each in AUTO_COLUMNS.values() for row in AUTO_ROWS.values()],
    "adamw": list(LONG_ADAMW.values()),
    "patches": [
        replace(row, codec=codec) for row in UNCODED_ROWS.values() for codec in ("fp32", *CODED)
    ],
}
