"""Fits a new run's settings to the script that creates it, and a script's length to its run.

A setting that the user has given always stays; only the others are fitted.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch

from decodiloco.config import RunConfig
from decodiloco.config.resolving import with_defaults
from decodiloco.config.settings import WARMUP_STEP, EndConfig
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.learner.inner_rate import InnerRate
from decodiloco.learner.membership import Member
from decodiloco.learner.tensors.user_model import (
    UserModel,
)
from decodiloco.session.machine.length import ScriptLength
from decodiloco.session.machine.optimizer_factors import OptimizerKind
from decodiloco.session.machine.parts import ScriptBatch

ADAMS = torch.optim.Adam, torch.optim.AdamW  # `betas` mean other things in some optimizers
NORM_ROWS_MIN = 8  # BatchNorm's statistics of fewer are mostly noise
VERSIONS = 40  # a short run gets an H for so many versions of each fragment
# Smaller parts of a batch drift apart sooner, so many learners need more merges.
VERSIONS_PER_LEARNER = 10
LEARNERS_MAX = 8  # that count for this; more were not measured
INNER_STEPS_MIN = 4
CPU_INNER_STEPS = 96  # without a GPU, each merge takes its time from the training
INNER_STEPS_MAX = 384  # a divided batch has shorter steps, and so needs more bandwidth
# A round costs a round trip and a merge however small it is, and a small model has short steps.
FRAGMENTS_MIN = 4
FRAGMENT_PARAMETERS_MIN = 10**6
FRAGMENT_ELEMENTS_MIN = 16  # fewer may all shrink at once, which the gates take for weight decay


def with_resumed_epochs(length: ScriptLength, member: Member) -> ScriptLength:
    """Returns `length` with the run's epochs, if the script lacks only some that are done.

    A script that has loaded its own checkpoint may state only the epochs that are left.
    """
    whole = member.opened.script.passes
    missing = whole - length.epochs
    done = whole * (member.view.progress or 0.0)
    is_by_epochs = length.pass_batches and not (length.trainer_steps or missing % 1)
    if not (is_by_epochs and 0 < missing <= math.ceil(done)):
        return length
    batches = whole * length.pass_batches
    return length._replace(batches=batches, epochs=whole, resumed_epochs=int(missing))


def allowed_batch(batch: ScriptBatch, run: RunConfig, trained: UserModel) -> ScriptBatch:
    """Returns `batch` with the limits that the run's settings and the model put on dividing it.

    It also names the optimizer, if its rate and momentum are to follow a learner's part.
    """
    if run.divide == "steps":
        return ScriptBatch(limit="setting")
    # Accelerate wraps each optimizer.
    inner = [getattr(optimizer, "optimizer", optimizer) for optimizer in trained.optimizers]
    batch = batch._replace(has_warmup=run.outer.method == WARMUP_STEP)
    if run.scale_optimizer and run.merge.rule == "radial":
        batch = batch._replace(optimizer=_optimizer_kind(inner, batch.has_warmup))
    if batch.optimizer == "SGD":
        groups = (group for optimizer in inner for group in optimizer.param_groups)
        batch = batch._replace(has_momentum=any(group["momentum"] for group in groups))
    has_batch_norm = any("BatchNorm" in type(x).__name__ for x in trained.module.modules())
    if batch.may_split and has_batch_norm:
        return batch._replace(rows_min=NORM_ROWS_MIN, limit="norm")
    return batch


def _optimizer_kind(optimizers: Sequence[Any], has_warmup: bool) -> OptimizerKind:
    """What all these optimizers are. Without the warm-up, SparseAdam keeps its settings."""
    if all(isinstance(optimizer, torch.optim.SGD) for optimizer in optimizers):
        return "SGD"
    sparse = (torch.optim.SparseAdam,) if has_warmup else ()
    dense = [optimizer for optimizer in optimizers if not isinstance(optimizer, sparse)]
    if not all(isinstance(optimizer, ADAMS) for optimizer in dense):
        return ""
    is_decoupled = all(isinstance(optimizer, torch.optim.AdamW) for optimizer in dense)
    groups = (group for optimizer in dense for group in optimizer.param_groups)
    return "AdamW" if is_decoupled and any(group["weight_decay"] for group in groups) else "Adam"


def fitted_run(
    run: RunConfig, trained: UserModel, length: ScriptLength, only_creates: bool = False
) -> RunConfig:
    """The settings with which this script creates a run, where the config leaves them out.

    A script that `only_creates` the run may have other devices than its learners.
    """
    specs = trained_tensors(trained.module).specs
    parameters = sum(math.prod(spec.shape) for spec in specs)
    rate = InnerRate(trained.optimizers).peak or 1.0
    values: dict[str, Any] = {"training.lr": rate, "training.script_lr": rate}
    values["script"] = {"seed": length.seed, "passes": length.epochs, "data": [*length.data]}
    values["script"]["has_average"] = bool(trained.state.copies())
    values["script"]["counts_samples"] = length.counts_samples
    if length.tokens and run.end == EndConfig():
        values["end.tokens"] = length.tokens
        values["script"]["has_estimated_end"] = only_creates
        if run.preset == "none" and "inner_steps" not in run.model_fields_set:
            most = values["adapt.inner_steps_max"] = run.adapt.inner_steps_max or INNER_STEPS_MAX
            values["inner_steps"] = min(most, _fitted_inner_steps(run, trained, length))
    if run.partition == "balanced" and run.preset == "none":
        wanted = max(FRAGMENTS_MIN, parameters // FRAGMENT_PARAMETERS_MIN)
        tensors = sum(math.prod(spec.shape) >= FRAGMENT_ELEMENTS_MIN for spec in specs)
        values["fragments"] = min(wanted, run.fragments, max(1, tensors))
    return with_defaults(run, values)


def _fitted_inner_steps(run: RunConfig, trained: UserModel, length: ScriptLength) -> int:
    """Returns an H that gives each fragment about VERSIONS merges or more, within limits.

    The syncer raises it where network or hosts do not keep up.
    """
    batch = allowed_batch(length.batch, run, trained)
    steps = length.steps * (1 if batch.may_split else min(1, batch.batches / run.first_learners))
    # A loop over a loader may accumulate, and so have far fewer steps than batches.
    is_known = length.trainer_steps or not length.pass_batches
    is_on_cpu = all(parameter.device.type == "cpu" for parameter in trained.module.parameters())
    most = CPU_INNER_STEPS if is_on_cpu and is_known else run.inner_steps
    versions = max(VERSIONS, VERSIONS_PER_LEARNER * min(run.first_learners, LEARNERS_MAX))
    return min(most, max(INNER_STEPS_MIN, round(steps / versions)))
