"""The rows of the tables in study.md."""

from __future__ import annotations

from dataclasses import replace

from tests.study.quality_cases import QualityCase

ADAMW = "training.optimizer=adamw training.lr=0.008"
RECIPE = QualityCase()
PARALLEL = QualityCase("parallel")
PARALLEL_ADAMW = QualityCase("parallel", overrides=ADAMW)
SYNCHRONOUS = QualityCase("synchronous")

LENGTHS = (500, 2000, 8000)
LENGTH_ROWS = {
    "data parallel, AdamW": PARALLEL_ADAMW,
    "data parallel, Muon": PARALLEL,
    "2 learners": QualityCase(learners=2),
    "4 learners": RECIPE,
    "8 learners": QualityCase(learners=8),
    "8 learners, 2.4 M chips": QualityCase(learners=8, chips=2_400_000),
}

REFERENCE_ROWS = [
    (replace(SYNCHRONOUS, learners=m), QualityCase(learners=m, chips=1_200_000))
    for m in (1, 2, 4, 8)
]

CANDIDATE_ROWS = {
    "none: the recipe": RECIPE,
    "AdamW, overwrite, mean for embeddings": QualityCase(
        overrides=f"{ADAMW} adoption.carry=false merge.embedding_rule=mean"
    ),
    "half the inner rate": QualityCase(lr_factor=0.5),
    "outer rate 0.5, momentum 0.7": QualityCase(overrides="outer.lr=0.5 outer.momentum=0.7"),
    "overwrite in place of carry": QualityCase(overrides="adoption.carry=false"),
    "mean except for embeddings, rate 0.8, momentum 0.75": QualityCase(
        overrides="merge.rule=mean merge.embedding_rule=radial outer.lr=0.8 outer.momentum=0.75"
    ),
    "H = 6, outer rate 0.45, momentum 0.7, weight decay 0.05": QualityCase(
        overrides="inner_steps=6 outer.lr=0.45 outer.momentum=0.7 training.weight_decay=0.05"
    ),
    "plain loop: outer rate rising to 1, momentum 0.4": QualityCase(
        "rising", overrides="outer.momentum=0.4"
    ),
    "plain loop: mean of the last 4 versions": QualityCase("averaged"),
    "plain loop: last tenth data parallel": QualityCase("tail"),
}

AUTO_COLUMNS = {
    "300 steps": RECIPE.at(300),
    "1,000 steps": RECIPE.at(1000),
    "3,000 steps": RECIPE.at(3000),
    "300 steps, model of `init`": QualityCase(learners=3, steps=300, is_full_size=True),
}
AUTO_ROWS = {
    "`auto`": RECIPE,
    "half the inner rate": QualityCase(lr_factor=0.5),
    "twice the inner rate": QualityCase(lr_factor=2),
    "outer rate 0.5": QualityCase(overrides="outer.lr=0.5"),
}
LONG_ADAMW = {
    mu: QualityCase(
        steps=3000, overrides=f"{ADAMW} inner_steps=24 outer.lr=0.7 outer.momentum={mu}"
    )
    for mu in (0.5, 0.9)
}


def auto_case(row: QualityCase, column: QualityCase) -> QualityCase:
    return replace(column, overrides=row.overrides, lr_factor=row.lr_factor)


QUALITY_PARTS = {
    "length": [case.at(steps) for steps in LENGTHS for case in LENGTH_ROWS.values()],
    "reference": [case for row in REFERENCE_ROWS for case in row],
    "candidates": [*CANDIDATE_ROWS.values(), SYNCHRONOUS],
    "auto": [auto_case(row, each) for each in AUTO_COLUMNS.values() for row in AUTO_ROWS.values()],
    "adamw": list(LONG_ADAMW.values()),
}
