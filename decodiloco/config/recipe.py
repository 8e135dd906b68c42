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
SHORT_DECAY, LONG_DECAY = 0.05, 0.02  # low, since the outer step multiplies them by about 3
FRAGMENTS, INNER_STEPS = 6, 12

LONG_STEPS_MIN = 1500  # from here on, merging twice as often gains less than 1 %
SHORT_RUN: Mapping[str, Any] = {
    # Half of both, so that a learner takes as many steps until `end.steps`.
    "fragments": FRAGMENTS // 2,
    "inner_steps": INNER_STEPS // 2,
    # Their defaults follow H and P, and would double their cost.
    "training.checkpoint_steps": INNER_STEPS,
    "training.evaluate_merges": FRAGMENTS,
}

TUNED_LR, TUNED_STEPS, TUNED_WIDTH = 0.032, 500, 128
ENDLESS_STEPS = 32_000  # a run without an end never lowers its rate, so it gets a low one


def with_recipe(run: RunConfig) -> RunConfig:
    """The settings with the recipe's values for those that the config leaves out."""
    if run.training.recipe == "none" or run.model.source:
        return run
    tuned = _with_tuned_settings(run)
    is_free = not {"fragments", "inner_steps"} & run.model_fields_set
    is_measured = tuned.training.optimizer == "muon" and tuned.fragments == FRAGMENTS
    if is_free and is_measured and _learner_steps(tuned) < LONG_STEPS_MIN:
        return _with_tuned_settings(with_defaults(run, SHORT_RUN))
    return tuned


def _with_tuned_settings(run: RunConfig) -> RunConfig:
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
    steps, width = max(TUNED_STEPS, _learner_steps(run)), max(TUNED_WIDTH, run.model.width)
    lr = TUNED_LR * math.sqrt(TUNED_STEPS / steps * TUNED_WIDTH / width)
    decay = SHORT_DECAY if steps < LONG_STEPS_MIN else LONG_DECAY
    return {**MUON, "training.lr": float(f"{lr:.2g}"), "training.weight_decay": decay}


def _learner_steps(run: RunConfig) -> float:
    versions = expected_versions(run)
    return ENDLESS_STEPS if versions is None else versions * run.inner_steps
