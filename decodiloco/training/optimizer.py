"""Builds the inner optimizer of the built-in trainer."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import nn

from decodiloco.config import EndConfig, RunConfig, TrainingConfig
from decodiloco.errors import ConfigInvalid
from decodiloco.learner.device_link import is_gpu
from decodiloco.training.muon import MuonWithAdamW
from decodiloco.training.ranks import blocks_of

RATE_FLOOR = 0.1  # share of the peak at both ends: the clock stays at 0 until the first merge
LINEAR_FLOOR = 0.01  # not zero: the gates compare the norms of the last deltas
ENDLESS_WARMUP_VERSIONS = 4


def build_optimizer(model: nn.Module, training: TrainingConfig) -> torch.optim.Optimizer:
    """The optimizer of `training.optimizer`. Biases and the gains of norms get no weight decay."""
    hidden = hidden_matrices(model) if training.optimizer == "muon" else []
    taken = set(hidden)
    others = [each for each in model.parameters() if each.requires_grad and each not in taken]
    decay = training.weight_decay
    groups: list[dict[str, Any]] = [
        {"params": [each for each in others if each.ndim >= 2], "weight_decay": decay},
        {"params": [each for each in others if each.ndim < 2], "weight_decay": 0.0},
    ]
    if training.optimizer == "adamw":
        fused = is_gpu(others[0].device) or None  # on the CPU it would round differently
        return torch.optim.AdamW(groups, lr=training.lr, betas=training.betas, fused=fused)
    groups.append({"params": hidden, "weight_decay": decay, "muon": True})
    return MuonWithAdamW(groups, training.lr, training.betas)


def hidden_matrices(model: nn.Module) -> list[nn.Parameter]:
    """The matrices inside the model's blocks. Raises ConfigInvalid if there are none."""
    inside = nn.ModuleList(blocks_of(model)).parameters()
    matrices = [each for each in inside if each.ndim == 2 and each.requires_grad]
    if not matrices:
        raise ConfigInvalid(
            f"{type(model).__name__} has no list of blocks with matrices for Muon; open the run "
            'with training.optimizer = "adamw"'
        )
    return matrices


# The inner learning rate as a pure function of the run's clock.
#
# The clock is the run's, not the learner's: a learner that joins late, or is slow, trains at the
# rate that the run was at when the newest merge in its model was made.


def progress(end: EndConfig, step: int, tokens: int) -> float | None:
    """How much of the run is done, 0 to 1; None for a run without an end.

    With two ends, the nearer one counts, as it does for the run's end.
    """
    shares = []
    if end.steps is not None:
        shares.append(step / end.steps)
    if end.tokens is not None:
        shares.append(tokens / end.tokens)
    return min(1.0, max(shares)) if shares else None


def rate_share(done: float, warmup_share: float, schedule: str = "cosine") -> float:
    """Share of the peak rate when `done` (0 to 1) of the run is done.

    Linear from 0.1 to 1 over `warmup_share`, then a half cosine down to 0.1 or a line to 0.01.
    """
    assert 0 <= done <= 1
    if done < warmup_share:
        return RATE_FLOOR + (1 - RATE_FLOOR) * done / warmup_share
    if warmup_share == 1:
        return 1.0
    past = (done - warmup_share) / (1 - warmup_share)
    if schedule == "linear":
        return 1 - (1 - LINEAR_FLOOR) * past
    return RATE_FLOOR + (1 - RATE_FLOOR) * 0.5 * (1 + math.cos(math.pi * past))


def learning_rate(run: RunConfig, step: int, tokens: int) -> float:
    """The learning rate at this step (merges) and these tokens of the run.

    A run without an end warms up over the first 4 versions of its fragments and then keeps its
    peak.
    """
    peak = run.training.lr
    done = progress(run.end, step, tokens)
    if done is not None:
        return peak * rate_share(done, run.training.warmup_share, run.training.schedule)
    warmed = min(1.0, step / (ENDLESS_WARMUP_VERSIONS * run.fragments))
    return peak * (RATE_FLOOR + (1 - RATE_FLOOR) * warmed)
