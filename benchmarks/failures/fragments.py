"""How Streaming DiLoCo divides the model, and how its outer optimizer is made."""

from __future__ import annotations

import torch
from torch import nn

from benchmarks.failures.rates import DilocoRates

FRAGMENTS = 4


def fragments_of(model: nn.Module) -> list[nn.ParameterList]:
    """Of nearly equal size, since each all-reduce has the same number of steps to hide in."""
    fragments = [nn.ParameterList() for _ in range(FRAGMENTS)]
    for parameter in sorted(model.parameters(), key=torch.numel, reverse=True):
        smallest = min(fragments, key=lambda fragment: sum(map(torch.numel, fragment)))
        smallest.append(parameter)
    return fragments


def outer_optimizer(parameters: list[torch.Tensor], rates: DilocoRates) -> torch.optim.SGD:
    return torch.optim.SGD(parameters, rates.outer_rate, rates.momentum, nesterov=True)


def lag_steps(rates: DilocoRates) -> float:
    """By how many steps the global weights trail the machines after a sync, over all fragments."""
    return rates.delay_steps + (FRAGMENTS - 1) / 2 * rates.inner_steps / FRAGMENTS
