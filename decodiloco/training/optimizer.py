"""Builds the inner optimizer of the built-in trainer."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from decodiloco.config import TrainingConfig
from decodiloco.errors import ConfigInvalid
from decodiloco.learner.device_link import is_gpu
from decodiloco.training.muon import MuonWithAdamW
from decodiloco.training.ranks import blocks_of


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
