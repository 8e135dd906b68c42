"""Settings that are chosen at opening: `training.recipe = "auto"`, and "auto" in `run.outer`.

They are the best ones for the small models of docs/explanation/study.md. Changing them affects only
new runs, because an opening stores every value.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from decodiloco.config.changes import inner_steps_limit
from decodiloco.config.resolving import with_defaults
from decodiloco.config.settings import OuterConfig, RunConfig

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
    # Half of both, so that a learner takes as many steps until `end.merges`.
    "fragments": FRAGMENTS // 2,
    "inner_steps": INNER_STEPS // 2,
    # Its default follows P, and would double its cost.
    "training.evaluate_merges": FRAGMENTS,
}

TUNED_LR, TUNED_STEPS, TUNED_WIDTH = 0.032, 500, 128
ENDLESS_STEPS = 32_000  # a run without an end never lowers its rate, so it gets a low one

LONG_VERSIONS_MIN = 100
LONG_INNER_STEPS_MIN = 100  # a high momentum lost at every H that the study measured, up to 48
MANY_LEARNERS_MIN = 16  # radial averaging does not shorten the step as learners are added

LR_AND_MOMENTUM = {
    ("short", "few"): (0.7, 0.5),  # also in fine-tuning
    ("short", "many"): (0.35, 0.5),
    ("long", "few"): (0.7, 0.9),  # the values of DiLoCo; such runs were not measured
    ("long", "many"): (0.35, 0.9),
}
MUON_LR, MUON_LR_MAX, MUON_MOMENTUM = 0.9, 0.5, 0.7
HIGH_MOMENTUM_MIN = 0.8
HIGH_MOMENTUM_LR_MAX = 0.4  # for a short run whose config gives such a momentum


def with_recipe(run: RunConfig) -> RunConfig:
    """The settings with the recipe's values for those that the config leaves out."""
    if run.training.recipe == "none" or run.model.source:
        return run
    tuned = _with_tuned_settings(run)
    is_free = not {"fragments", "inner_steps"} & run.model_fields_set
    is_free &= tuned.inner_steps >= SHORT_RUN["inner_steps"]
    is_measured = tuned.training.optimizer == "muon" and tuned.fragments == FRAGMENTS
    if is_free and is_measured and _learner_steps(tuned) < LONG_STEPS_MIN:
        tuned = _with_tuned_settings(with_defaults(run, SHORT_RUN))
    limit = inner_steps_limit(tuned, "inner_steps" in run.model_fields_set)
    if run.adapt.inner_steps_max is not None:
        return tuned
    return with_defaults(tuned, {"adapt.inner_steps_max": limit})  # the recipe's H is not stated


def _with_tuned_settings(run: RunConfig) -> RunConfig:
    fragments_max = run.model.layers + 1 if run.partition == "layer" else FRAGMENTS
    run = with_defaults(run, {"fragments": min(FRAGMENTS, fragments_max)})
    values: dict[str, Any] = {
        # At most one round per step.
        "inner_steps": min(max(INNER_STEPS, run.fragments), run.adapt.inner_steps_max or math.inf),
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
    versions = _expected_versions(run)
    return ENDLESS_STEPS if versions is None else versions * run.inner_steps


def with_chosen_outer(run: RunConfig, is_adapter: bool = False) -> RunConfig:
    """The settings with numbers in place of "auto". `run.fragments` must fit the model."""
    is_fine_tuning, outer = is_adapter or run.model.is_pretrained, run.outer
    if not outer.has_auto:
        return run
    lr, momentum = _best_lr_and_momentum(run, is_fine_tuning)
    if outer.momentum != "auto":
        momentum = outer.momentum
    if outer.lr != "auto":
        lr = outer.lr
    elif (is_fine_tuning or not _is_long(run)) and momentum >= HIGH_MOMENTUM_MIN:
        lr = min(lr, HIGH_MOMENTUM_LR_MAX)
    return run.model_copy(update={"outer": OuterConfig(lr=lr, momentum=momentum)})


def _best_lr_and_momentum(run: RunConfig, is_fine_tuning: bool) -> tuple[float, float]:
    """Radial averaging lengthens the mean of M deltas by up to √M; Muon's rate undoes that."""
    is_radial = run.merge.rule == "radial"
    if is_radial and run.training.optimizer == "muon":
        return min(MUON_LR_MAX, round(MUON_LR / math.sqrt(_learners(run)), 2)), MUON_MOMENTUM
    is_many = is_radial and _learners(run) >= MANY_LEARNERS_MIN
    kind = "long" if _is_long(run) and not is_fine_tuning else "short"
    return LR_AND_MOMENTUM[kind, "many" if is_many else "few"]


def _is_long(run: RunConfig) -> bool:
    """Whether the run is known to suit a high momentum."""
    if run.training.optimizer == "muon":
        return False
    versions = _expected_versions(run) or 0
    return versions >= LONG_VERSIONS_MIN and run.inner_steps >= LONG_INNER_STEPS_MIN


def _expected_versions(run: RunConfig) -> float | None:
    """Versions that a fragment gets until the nearer end; None if the config does not tell.

    The default batch says nothing about a user's own loop, so `end.tokens` needs a given one.
    """
    versions = []
    if run.end.steps is not None:
        versions.append(run.end.steps / run.fragments)
    given = run.training.model_fields_set | run.model.model_fields_set
    if run.end.tokens is not None and {"batch_sequences", "context"} <= given:
        step_tokens = _learners(run) * run.training.batch_sequences * run.model.context
        versions.append(run.end.tokens / (step_tokens * run.inner_steps))
    return min(versions, default=None)


def _learners(run: RunConfig) -> int:
    return max(run.learners_min, run.quorum)
