"""Settings that are chosen at run creation: by `preset`, `training.recipe` and `outer.method`.

The recipe has the best ones for the small models of docs/explanation/study.md. A change affects
only new runs, because an opening stores every value.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from decodiloco.config.changes import inner_steps_limit
from decodiloco.config.resolving import with_defaults
from decodiloco.config.settings import WARMUP_STEP, RunConfig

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

PAPER: Mapping[str, Any] = {
    "inner_steps": 24,  # stated, so it does not adapt
    "merge.embedding_rule": "mean",
    "merge.norm_clip": "none",
    "gates.direction": "none",
    "gates.norm_extreme": "none",
    "adoption.alpha": 0.0,
    "codecs.delta": "bf16",
}
PAPER_OUTER = {"method": "nesterov", "lr": 0.7, "momentum": 0.9}  # the rates are DiLoCo's


def with_preset(run: RunConfig) -> RunConfig:
    """The settings with the values of `run.preset` for those that are left out or "auto"."""
    if run.preset == "none":
        return run
    free = {key: value for key, value in PAPER_OUTER.items() if getattr(run.outer, key) == "auto"}
    if run.outer.method not in ("auto", "nesterov"):
        free = {}  # another step has other rates
    steps = min(PAPER["inner_steps"], run.adapt.inner_steps_max or math.inf)
    run = with_defaults(run, {**PAPER, "inner_steps": steps, "divide": "steps"})
    return run.model_copy(update={"outer": run.outer.model_copy(update=free)})


def with_recipe(run: RunConfig) -> RunConfig:
    """The settings with the recipe's values for those that the config leaves out."""
    run = with_preset(run)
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


def with_chosen_step(run: RunConfig) -> RunConfig:
    """The settings with a name in `outer.method`, and the rule for embeddings that suits it."""
    outer, merge = run.outer, run.merge
    if outer.method == "auto":
        outer = outer.model_copy(update={"method": _automatic_step(run)})
    is_radial = outer.flattens and merge.rule == "radial"
    if is_radial and "embedding_rule" not in merge.model_fields_set:
        merge = merge.model_copy(update={"embedding_rule": "radial"})
    return run.model_copy(update={"outer": outer, "merge": merge})


def _automatic_step(run: RunConfig) -> str:
    """The default step, unless the config has values that were written for an older one.

    A rate, a momentum or another merge rule are for the paper's step, the only one up to release
    0.3: 1.0 and 0.0 must remain plain averaging. A lone `plain_scale` holds from the first merge.
    """
    outer = run.outer
    if not (outer.lr == outer.momentum == "auto" and run.merge.rule == "radial"):
        return "nesterov"
    return "isotropic" if outer.options.keys() == {"plain_scale"} else WARMUP_STEP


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
    return max(run.first_learners, run.quorum)
