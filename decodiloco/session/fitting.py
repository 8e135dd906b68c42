"""Fits a new run's settings to its script, and a script to the run that it has joined."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import nn

from decodiloco.config import Config, RunConfig
from decodiloco.config.changes import changed_settings
from decodiloco.config.resolving import with_defaults
from decodiloco.config.settings import EndConfig
from decodiloco.connect.close import may_steer, random_incarnation
from decodiloco.connect.run_connection import RunAddress, connect_run
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.health.script_differences import SAME_DATA, data_difference
from decodiloco.learner.inner_rate import InnerRate
from decodiloco.learner.membership import Member
from decodiloco.learner.tensors.user_model import (
    UserModel,
)
from decodiloco.process.threads import run_blocking
from decodiloco.session import warn
from decodiloco.session.length import (
    SAME_LENGTH_SHARE,
    ScriptLength,
)
from decodiloco.session.parts import ScriptBatch
from streams.event_parts import ChangedSetting
from streams.events import SettingsChanged

ADAMS = torch.optim.Adam, torch.optim.AdamW  # `betas` mean other things in some optimizers
NORM_ROWS_MIN = 8  # BatchNorm's statistics of fewer are mostly noise
VERSIONS, INNER_STEPS_MIN = 40, 4  # a short run gets an H for so many versions of each fragment
CPU_INNER_STEPS = 96  # without a GPU, each merge takes its time from the training
INNER_STEPS_MAX = 384  # a divided batch has shorter steps, and so needs more bandwidth
# A round costs a round trip and a merge however small it is, and a small model has short steps.
FRAGMENTS_MIN, FRAGMENT_PARAMETERS_MIN = 4, 10**6
FRAGMENT_ELEMENTS_MIN = 16  # fewer may all shrink at once, which the gates take for weight decay


def with_resumed_epochs(length: ScriptLength, member: Member) -> ScriptLength:
    """A script that has loaded its own checkpoint may state only the epochs that are left."""
    whole = member.opened.script.passes
    missing, done = whole - length.epochs, whole * (member.view.progress or 0.0)
    is_by_epochs = length.pass_batches and not (length.trainer_steps or missing % 1)
    if not (is_by_epochs and 0 < missing <= math.ceil(done)):
        return length
    batches = whole * length.pass_batches
    return length._replace(batches=batches, epochs=whole, resumed_epochs=int(missing))


def allowed_batch(batch: ScriptBatch, run: RunConfig, trained: UserModel) -> ScriptBatch:
    """How far the run's settings and the model let the batch be divided."""
    if run.divide == "steps":
        return ScriptBatch(limit="setting")
    inner = [getattr(each, "optimizer", each) for each in trained.optimizers]  # of Accelerate
    is_scaled = run.scale_optimizer and run.merge.rule == "radial"
    if is_scaled and all(isinstance(x, torch.optim.SGD) for x in inner):
        batch = batch._replace(optimizer="SGD")
    elif is_scaled and all(isinstance(x, ADAMS) for x in inner):
        batch = batch._replace(optimizer="Adam")
    if batch.may_split and any("BatchNorm" in type(x).__name__ for x in trained.module.modules()):
        return batch._replace(rows_min=NORM_ROWS_MIN, limit="norm")
    return batch


def fitted_run(run: RunConfig, trained: UserModel, length: ScriptLength) -> RunConfig:
    """The settings with which this script creates a run, where the config leaves them out."""
    specs = trained_tensors(trained.module).specs
    parameters = sum(math.prod(each.shape) for each in specs)
    rate = InnerRate(trained.optimizers).peak or 1.0
    values: dict[str, Any] = {"training.lr": rate, "training.script_lr": rate}
    values["script"] = {"seed": length.seed, "passes": length.epochs, "data": [*length.data]}
    values["script"]["has_average"] = bool(trained.state.copies())
    values["script"]["counts_samples"] = length.counts_samples
    if length.tokens and run.end == EndConfig():
        values["end.tokens"] = length.tokens
        if run.preset == "none" and "inner_steps" not in run.model_fields_set:
            most = values["adapt.inner_steps_max"] = run.adapt.inner_steps_max or INNER_STEPS_MAX
            values["inner_steps"] = min(most, _fitted_inner_steps(run, trained, length))
    if run.partition == "balanced" and run.preset == "none":
        wanted = max(FRAGMENTS_MIN, parameters // FRAGMENT_PARAMETERS_MIN)
        tensors = sum(math.prod(each.shape) >= FRAGMENT_ELEMENTS_MIN for each in specs)
        values["fragments"] = min(wanted, run.fragments, max(1, tensors))
    return with_defaults(run, values)


def _fitted_inner_steps(run: RunConfig, trained: UserModel, length: ScriptLength) -> int:
    """The syncer raises it where network or hosts do not keep up."""
    batch = allowed_batch(length.batch, run, trained)
    steps = length.steps * (1 if batch.may_split else min(1, batch.batches / run.learners_min))
    # A loop over a loader may accumulate, and so have far fewer steps than batches.
    is_known = length.trainer_steps or not length.pass_batches
    is_on_cpu = all(each.device.type == "cpu" for each in trained.module.parameters())
    most = CPU_INNER_STEPS if is_on_cpu and is_known else run.inner_steps
    return min(most, max(INNER_STEPS_MIN, round(steps / VERSIONS)))


def compare_with_run(
    config: Config, member: Member, trained: UserModel, length: ScriptLength, may_set_end: bool
) -> None:
    """Warns of what the run will do otherwise than the script says."""
    run = changed_settings(member.opened, member.view.changed)
    lacks_end = member.view.progress is None and length.tokens and not run.is_scripted
    if lacks_end and may_set_end and run_blocking(_propose_end(config, length.tokens)):
        run = run.model_copy(update={"end": EndConfig(tokens=length.tokens)})
    # After a restart, the rate may be a decayed one from a checkpoint.
    _compare(run, length, 0 if member.view.is_restart else InnerRate(trained.optimizers).peak)
    if not config.here.fork_of and (what := data_difference(length.data, run.script.data)):
        warn(f"this script has other data than run {run.name} began with ({what}); {SAME_DATA}")
    if config.here.batch_size_max and not length.batch.may_split:
        warn(
            "here.batch_size_max is ignored, since this script's batches stay whole; pass "
            "split_batches=True, or give the script a smaller batch"
        )
    if member.view.learners > 1 and any(map(_is_sparse, trained.module.modules())):
        warn(
            "a sparse embedding may learn less than alone, since each learner updates a row only "
            "for its own samples; compare its validation loss with that of the script alone"
        )


def compare_reference(run: RunConfig, digest: str | None) -> None:
    """A join replaces the trained weights, but not a reference model that was copied from them."""
    if len({run.reference_digest, digest} - {None}) > 1:
        warn(
            f"this script's reference model is not that of the script which created run {run.name}"
            "; start every learner from the same weights, never from a checkpoint of this run"
        )


def _is_sparse(module: nn.Module) -> bool:
    is_table = isinstance(module, nn.Embedding | nn.EmbeddingBag)
    return is_table and bool(module.sparse and module.weight.requires_grad)


def _compare(run: RunConfig, length: ScriptLength, rate: float) -> None:
    end, tokens, opened_rate = run.end, length.tokens, run.training.script_lr
    if end == EndConfig() and not tokens:
        warn(
            f"run {run.name} has no end, so this script trains until `decodiloco close`; give it "
            "one with `decodiloco set RUN end.tokens=N`"
        )
    elif tokens and (end.steps or abs((end.tokens or tokens) / tokens - 1) > SAME_LENGTH_SHARE):
        ends = {"merges": end.steps, "tokens": end.tokens}
        stated = " or ".join(f"{count:,} {unit}" for unit, count in ends.items() if count)
        warn(
            f"this script would train {tokens:,} tokens, but run {run.name} ends after {stated}; "
            "the run's length applies, and the script's epochs and schedule are fitted to it"
        )
    if opened_rate and rate and not math.isclose(rate, opened_rate):
        warn(
            f"this script's learning rate is {rate:g}, but that of the script which created run "
            f"{run.name} was {opened_rate:g}; each keeps its own, so check the arguments"
        )
    if opened_rate and run.training.lr != opened_rate:
        warn(
            f"run {run.name} has training.lr = {run.training.lr:g}, so this script's learning "
            f"rates are multiplied by {run.training.lr / opened_rate:.3g}"
        )


async def _propose_end(config: Config, tokens: int) -> bool:
    """For a run that was created by hand. Returns False if this machine's key may not steer it."""
    here = config.here
    if not may_steer(here):
        return False
    address = RunAddress(here.nats_endpoint, config.run.name, here.store, here.store_endpoint)
    async with connect_run(address, "script") as connection:
        change = SettingsChanged(
            speaker="script",
            round=0,
            values=(ChangedSetting(key="end.tokens", value=str(tokens)),),
            reason="the length of the script",
            life=random_incarnation(),
            said=1,
        )
        await connection.inbox.send(change)
    return True
