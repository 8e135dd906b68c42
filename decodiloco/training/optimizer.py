"""Builds the inner optimizer of the built-in trainer.

`MuonWithAdamW` uses Muon for the hidden matrices of a model, and AdamW for its other parameters.

    M' = β₁ M + (1 - β₁) G
    W' = (1 - η λ) W - η · 0.2 √max(rows, columns) · orthogonalize(β₁ M' + (1 - β₁) G)

Muon is by Jordan et al. (2024). The factor is that of arXiv 2502.16982: it gives the update the
size of AdamW's, so that both share one learning rate. `torch.optim.Muon` always multiplies in
bfloat16, which is very slow on CPUs without such instructions.
"""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn

from decodiloco.config import TrainingConfig
from decodiloco.errors import ConfigInvalid
from decodiloco.fragments.part import is_dtensor
from decodiloco.learner.device_link import is_gpu
from decodiloco.training.ranks import blocks_of

NEWTON_SCHULZ_STEPS = 5
NEWTON_SCHULZ_COEFFICIENTS = (3.4445, -4.775, 2.0315)
ADAM_UPDATE_RMS = 0.2
EPSILON = 1e-8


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
            f"{type(model).__name__} has no list of blocks with matrices for Muon; create the run "
            'with training.optimizer = "adamw"'
        )
    return matrices


class MuonWithAdamW(torch.optim.Optimizer):
    """Muon for the groups with `muon=True`, AdamW for the others."""

    def __init__(self, groups: list[dict[str, Any]], lr: float, betas: tuple[float, float]) -> None:
        super().__init__(groups, {"lr": lr, "betas": betas, "weight_decay": 0.0, "muon": False})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        """Updates every parameter that has a gradient."""
        assert closure is None, "the built-in trainer computes its gradients first"
        for group in self.param_groups:
            update_of = _muon_update if group["muon"] else _adam_update
            for parameter in group["params"]:
                if parameter.grad is not None:
                    update = update_of(parameter.grad, self.state[parameter], group["betas"])
                    parameter.mul_(1 - group["lr"] * group["weight_decay"])
                    parameter.sub_(update, alpha=group["lr"])


def orthogonalize(matrix: Tensor) -> Tensor:
    """Keeps the singular vectors, and moves the singular values to between about 0.7 and 1.2."""
    if matrix.shape[0] > matrix.shape[1]:
        return orthogonalize(matrix.T).T  # the smaller Gram matrix
    a, b, c = NEWTON_SCHULZ_COEFFICIENTS
    x: Tensor = matrix / matrix.norm().clamp(min=EPSILON)
    if matrix.is_cuda:
        x = x.bfloat16()
    for _ in range(NEWTON_SCHULZ_STEPS):
        gram = x @ x.T
        x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x.to(matrix.dtype)


def _muon_update(gradient: Tensor, state: dict[str, Tensor], betas: tuple[float, float]) -> Tensor:
    if not state:
        state["momentum_buffer"] = torch.zeros_like(gradient)
    momentum = state["momentum_buffer"].lerp_(gradient, 1 - betas[0])
    nesterov = gradient.lerp(momentum, betas[0])
    update = _orthogonalize_shards(nesterov) if is_dtensor(nesterov) else orthogonalize(nesterov)
    return update.mul_(ADAM_UPDATE_RMS * math.sqrt(max(gradient.shape)))


def _orthogonalize_shards(sharded: Any) -> Tensor:
    """Every rank gathers the matrix, and keeps its own shard of the result."""
    from torch.distributed.tensor import DTensor

    whole = orthogonalize(sharded.full_tensor()).contiguous()
    replicated = DTensor.from_local(whole, sharded.device_mesh)
    return replicated.redistribute(placements=sharded.placements)


def _adam_update(gradient: Tensor, state: dict[str, Tensor], betas: tuple[float, float]) -> Tensor:
    if not state:
        state["step"] = torch.tensor(0)
        state["exp_avg"] = torch.zeros_like(gradient)
        state["exp_avg_sq"] = torch.zeros_like(gradient)
    step = int(state["step"].add_(1))
    mean = state["exp_avg"].lerp_(gradient, 1 - betas[0]) / (1 - betas[0] ** step)
    square = state["exp_avg_sq"].lerp_(gradient.square(), 1 - betas[1]) / (1 - betas[1] ** step)
    return mean.div_(square.sqrt_().add_(EPSILON))
