"""Warns a script that has joined a run of what the run will do otherwise than the script says.

The run's settings always apply. `identity` compares the script's files and optimizers.
"""

from __future__ import annotations

import math

from torch import nn

from decodiloco.config import Config, RunConfig
from decodiloco.config.changes import changed_settings
from decodiloco.config.settings import EndConfig
from decodiloco.errors import warn
from decodiloco.health.script_differences import SAME_DATA, data_difference
from decodiloco.learner.inner_rate import InnerRate
from decodiloco.learner.membership import Member
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.session.machine.length import ScriptLength
from decodiloco.session.run_end import is_other_end, propose_end


def compare_with_run(
    config: Config, member: Member, trained: UserModel, length: ScriptLength, may_set_end: bool
) -> None:
    """Warns where the run's length, rate or data differ from the script's.

    If it `may_set_end`, it first gives the script's length to a run that has no end.
    """
    run = changed_settings(member.opened, member.view.changed)
    # A new end applies at once, while other changes wait for the next merge.
    end = run.end.model_copy(update={"tokens": member.view.end_tokens})
    run = run.model_copy(update={"end": end})
    lacks_end = member.view.progress is None and length.tokens and not run.is_scripted
    if lacks_end and may_set_end and propose_end(config, length.tokens):
        run = run.model_copy(update={"end": EndConfig(tokens=length.tokens)})
    # After a restart, the rate may be a decayed one from a checkpoint.
    rate = 0 if member.view.is_restart else InnerRate(trained.optimizers).peak
    is_unchanged = run.end == member.opened.end and not config.here.fork_of
    _compare_end_and_rate(run, length, rate, run.script.has_estimated_end and is_unchanged)
    what = None if config.here.fork_of else data_difference(length.data, run.script.data)
    if what:
        warn(f"this script has other data than run {run.name} began with ({what}); {SAME_DATA}")
    if config.here.batch_size_max and not length.batch.may_split:
        warn(
            "here.batch_size_max is ignored, since this script's batches stay whole; pass "
            "split_batches=True, or give the script a smaller batch"
        )
    batch = length.batch
    # Such rows learn as they do alone where SparseAdam's momentum follows the part of the batch.
    is_adapted = batch.has_warmup and batch.is_divisible and batch.optimizer in ("Adam", "AdamW")
    has_sparse_rows = any(map(_is_sparse, trained.module.modules()))
    if member.view.learners > 1 and has_sparse_rows and not is_adapted:
        warn(
            "a sparse embedding may learn less than alone, since each learner updates a row only "
            "for its own samples; compare its validation loss with that of the script alone"
        )


def compare_reference(run: RunConfig, digest: str | None) -> None:
    """Warns if the script's reference model has another digest than the run has recorded.

    A join replaces the trained weights, but not a reference model that was copied from them.
    """
    if len({run.reference_digest, digest} - {None}) > 1:
        warn(
            f"this script's reference model is not that of the script which created run {run.name}"
            "; start every learner from the same weights, never from a checkpoint of this run"
        )


def _is_sparse(module: nn.Module) -> bool:
    """Whether this is a trained embedding with sparse gradients."""
    is_table = isinstance(module, nn.Embedding | nn.EmbeddingBag)
    return is_table and bool(module.sparse and module.weight.requires_grad)


def _compare_end_and_rate(
    run: RunConfig, length: ScriptLength, rate: float, is_estimate: bool
) -> None:
    """Warns if the run's end or learning rate is not the script's. A `rate` of 0 is unknown.

    The end `is_estimate` if nobody has chosen it but a process that only created the run.
    """
    end = run.end
    tokens = length.tokens
    creator_rate = run.training.script_lr  # of the script that created the run
    if end == EndConfig() and not tokens:
        warn(
            f"run {run.name} has no end, so this script trains until `decodiloco close`; give it "
            "one with `decodiloco set RUN end.tokens=N`"
        )
    elif tokens and is_other_end(end, tokens):
        own = _length_text(length, tokens)
        ends = [f"{end.steps:,} merges"] if end.steps else []
        ends += [f"about {_length_text(length, end.tokens)}"] if end.tokens else []
        message = (
            f"this script would train {own}, but run {run.name} ends after {' or '.join(ends)}; "
            "the run's length applies, and the script's epochs and schedule are fitted to it"
        )
        if is_estimate:
            message += ". To take this script's, run on the host: "
            message += f"`decodiloco set RUN end.tokens={tokens}`"
        warn(message)
    if creator_rate and rate and not math.isclose(rate, creator_rate):
        warn(
            f"this script's learning rate is {rate:g}, but that of the script which created run "
            f"{run.name} was {creator_rate:g}; each keeps its own, so check the arguments"
        )
    if creator_rate and run.training.lr != creator_rate:
        warn(
            f"run {run.name} has training.lr = {run.training.lr:g}, so this script's learning "
            f"rates are multiplied by {run.training.lr / creator_rate:.3g}"
        )


def _length_text(length: ScriptLength, tokens: int) -> str:
    """These tokens in the script's epochs or, without any, in its steps."""
    stretch = tokens / length.tokens
    if length.pass_batches:
        epochs = round(length.epochs * stretch, 2)
        return f"{epochs:,g} epoch{'' if epochs == 1 else 's'}"
    steps = length.steps // length.accumulation_steps if length.has_epochs else length.steps
    return f"{round(steps * stretch):,} steps"
