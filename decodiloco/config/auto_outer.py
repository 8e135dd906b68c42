"""Chooses `outer.lr` and `outer.momentum` where a config says "auto".

The table rests on runs of small models (docs/explanation/study.md).
Changing it affects only new runs, because an opening stores numbers.
"""

from __future__ import annotations

import math

from decodiloco.config.settings import OuterConfig, RunConfig

LONG_VERSIONS_MIN = 100
LONG_INNER_STEPS_MIN = 100  # a high momentum lost at every H that the study measured, up to 48
MANY_LEARNERS_MIN = 16  # radial averaging does not shorten the step as learners are added

LR_AND_MOMENTUM = {
    ("short", "few"): (0.7, 0.5),
    ("short", "many"): (0.35, 0.5),
    ("long", "few"): (0.7, 0.9),  # the values of DiLoCo; such runs were not measured
    ("long", "many"): (0.35, 0.9),
}
MUON_LR, MUON_LR_MAX, MUON_MOMENTUM = 0.9, 0.5, 0.7
HIGH_MOMENTUM_MIN = 0.8
HIGH_MOMENTUM_LR_MAX = 0.4  # for a short run whose config gives such a momentum


def with_chosen_outer(run: RunConfig) -> RunConfig:
    """The settings with numbers in place of "auto". `run.fragments` must fit the model already."""
    if not run.outer.has_auto:
        return run
    lr, momentum = _best_lr_and_momentum(run)
    if run.outer.momentum != "auto":
        momentum = run.outer.momentum
    if run.outer.lr != "auto":
        lr = run.outer.lr
    elif not is_long(run) and momentum >= HIGH_MOMENTUM_MIN:
        lr = min(lr, HIGH_MOMENTUM_LR_MAX)
    return run.model_copy(update={"outer": OuterConfig(lr=lr, momentum=momentum)})


def _best_lr_and_momentum(run: RunConfig) -> tuple[float, float]:
    """Radial averaging lengthens the mean of M deltas by up to √M; Muon's rate undoes that."""
    is_radial = run.merge.rule == "radial"
    if is_radial and run.training.optimizer == "muon":
        return min(MUON_LR_MAX, round(MUON_LR / math.sqrt(_learners(run)), 2)), MUON_MOMENTUM
    is_many = is_radial and _learners(run) >= MANY_LEARNERS_MIN
    return LR_AND_MOMENTUM["long" if is_long(run) else "short", "many" if is_many else "few"]


def is_long(run: RunConfig) -> bool:
    """Whether the run is known to suit a high momentum."""
    if run.training.optimizer == "muon":
        return False
    versions = expected_versions(run) or 0
    return versions >= LONG_VERSIONS_MIN and run.inner_steps >= LONG_INNER_STEPS_MIN


def expected_versions(run: RunConfig) -> float | None:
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
