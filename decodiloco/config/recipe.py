"""`training.recipe = "auto"`: the byte decoder's best settings in docs/explanation/study.md.

Changing them affects only new runs, because an opening stores every value.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from decodiloco.config.auto_outer import expected_versions
from decodiloco.config.resolving import with_defaults
from decodiloco.config.settings import RunConfig

MUON: Mapping[str, Any] = {
    "training.optimizer": "muon",
    "training.betas": (0.8, 0.99),
    "training.schedule": "linear",
    "training.warmup_share": 0.02,
}
LONG_MUON: Mapping[str, Any] = {
    **MUON,
    "training.betas": (0.9, 0.99),
    "training.weight_decay": 0.05,
}
LONG_STEPS_MIN = 1500  # momentum 0.8 is better at 500 steps, and 0.9 at 2,000
FRAGMENTS, INNER_STEPS = 6, 12

TUNED_LR, TUNED_STEPS, TUNED_WIDTH = 0.032, 500, 128
ENDLESS_STEPS = 32_000  # a run without an end never lowers its rate, so it gets a low one


def with_recipe(run: RunConfig) -> RunConfig:
    """The settings with the recipe's values for those that the config leaves out."""
    if run.training.recipe == "none" or run.model.source:
        return run
    fragments_max = run.model.layers + 1 if run.partition == "layer" else FRAGMENTS
    run = with_defaults(run, {"fragments": min(FRAGMENTS, fragments_max)})
    values = {
        "inner_steps": max(INNER_STEPS, run.fragments),  # at most one round per step
        "outer.lr": "auto",
        "outer.momentum": "auto",
        "adoption.carry": not run.adoption.alpha,
        # Stated, so that `end.tokens` tells the length of the run.
        "training.batch_sequences": run.training.batch_sequences,
        "model.context": run.model.context,
    }
    if run.merge.rule == "radial":
        values["merge.embedding_rule"] = "radial"
    run = with_defaults(run, values)
    tuned = with_defaults(run, _muon_settings(run))
    return tuned if tuned.training.optimizer == "muon" else run


def _muon_settings(run: RunConfig) -> dict[str, Any]:
    """The peak rate falls with the square roots of a learner's steps and of the model's width."""
    versions = expected_versions(run)
    steps = ENDLESS_STEPS if versions is None else max(TUNED_STEPS, versions * run.inner_steps)
    width = max(TUNED_WIDTH, run.model.width)
    lr = TUNED_LR * math.sqrt(TUNED_STEPS / steps * TUNED_WIDTH / width)
    return {**(LONG_MUON if steps >= LONG_STEPS_MIN else MUON), "training.lr": float(f"{lr:.2g}")}
