"""One optimizer step of the built-in trainer, and the options that trade speed for memory."""

from __future__ import annotations

import math
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
import torch.nn.functional as functional
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from decodiloco.config import TrainingConfig
from decodiloco.errors import ConfigInvalid
from decodiloco.training.evaluation import logits_of
from decodiloco.training.ranks import Ranks, blocks_of


def apply_options(model: nn.Module, training: TrainingConfig) -> nn.Module:
    """Checkpoints and compiles each block in place, so parameters keep their names."""
    blocks = blocks_of(model)
    if not blocks and (training.activation_checkpointing or training.compile):
        raise ConfigInvalid(
            f"{type(model).__name__} has no list of blocks; open the run without "
            "training.activation_checkpointing and training.compile"
        )
    for block in blocks:
        if training.compile:
            block.forward = torch.compile(block.forward)
        if training.activation_checkpointing:
            block.forward = partial(checkpoint, block.forward, use_reentrant=False)
    return model


def train_on_batch(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    batch: Tensor,
    training: TrainingConfig,
    ranks: Ranks,
) -> tuple[Tensor, int]:
    """One step on the learner's batch (sequences, context + 1). This rank's mean loss and tokens.

    All ranks make equally many passes, because each has collectives under FSDP. A rank that has
    run out of sequences repeats one with weight 0.
    """
    windows, weight = ranks.share_of(batch)
    longest = math.ceil(len(batch) / ranks.count)
    passes = math.ceil(longest / (training.micro_batch_sequences or longest))
    mean = torch.zeros((), device=ranks.device)
    optimizer.zero_grad(set_to_none=True)
    for number, part in enumerate(windows.tensor_split(passes), 1):
        share = len(part) / len(windows)
        delayed: Any = nullcontext()
        if number < passes and isinstance(model, DistributedDataParallel):
            delayed = model.no_sync()
        with delayed:
            loss, objective = _losses(model, part if share else windows[:1], training)
            torch.autograd.backward(objective * (weight * share))
        mean += loss.detach() * share
    nn.utils.clip_grad_norm_(model.parameters(), training.clip)
    optimizer.step()
    return mean, windows[:, 1:].numel()


def _losses(model: nn.Module, windows: Tensor, training: TrainingConfig) -> tuple[Tensor, Tensor]:
    """The cross-entropy, and that plus the router loss of a mixture of experts that returns one."""
    is_mixed = training.precision == "bf16"
    with torch.autocast(windows.device.type, torch.bfloat16) if is_mixed else nullcontext():
        output = model(windows[:, :-1])
    loss = functional.cross_entropy(logits_of(output), windows[:, 1:].flatten())
    router_loss = getattr(output, "aux_loss", None)
    if router_loss is None:
        return loss, loss
    inner: Any = getattr(model, "module", model)
    config = inner.config.get_text_config()
    factor = getattr(config, "router_aux_loss_coef", getattr(config, "aux_loss_coef", 0.0))
    return loss, loss + factor * router_loss
