"""Gives BatchNorm layers with few values per channel the statistics of a larger batch.

A layer normalizes each channel by the mean μ and the deviation σ of its values in the batch. Of a
few values these are mostly noise, and a part of the batch has fewer than the script alone. So such
a layer uses μ' and σ' of a *pool*, a moving average over recent steps:

    y = γ (r (x - μ) / σ + d) + β,    r = σ / σ',    d = (μ - μ') / σ'

r and d count as constants, so the gradient still allows for the batch's own statistics. This is
batch renormalization (Ioffe 2017, arXiv 1702.03275). The newest batch has the weight f in the pool,
the learner's fraction of the rows, which keeps r and |d| below 1 / √f. The layer's own running
statistics do not change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from decodiloco.learner.batch_norm.hooks import ModelHooks

# From this many values per channel on, the pool's lag costs more loss than the batch's noise.
VALUES_ENOUGH = 128
CALLS_MAX = 256  # of one layer in one step, as in a recurrent net; later calls are not pooled


class Pool(NamedTuple):
    """A layer's moving statistics, by channel and in float32."""

    mean: Tensor
    variance: Tensor
    batches: int


class PooledNorms:
    """Hooks on a model's BatchNorm layers. `fraction` tells the learner's fraction of the rows."""

    def __init__(self, model: nn.Module, hooks: ModelHooks, fraction: Callable[[], float]) -> None:
        self._fraction = fraction
        # By layer and its call within a step: a discriminator sees real and fake images in turns,
        # and activation checkpointing repeats a call.
        self._pools: dict[tuple[nn.Module, int], Pool] = {}
        self._calls: Counter[nn.Module] = Counter()  # in this step
        self._has_seen_calls = False  # none is seen in a compiled model
        layers = [module for module in model.modules() if "BatchNorm" in type(module).__name__]
        # Another `forward` may apply an activation, or take the values of other ranks.
        plain = [layer for layer in layers if type(layer).forward is nn.BatchNorm2d.forward]
        self._has_other_layers = len(plain) < len(layers)
        for layer in plain:
            hooks.after_forward(layer, self._renormalize)

    @property
    def layers(self) -> int | None:
        """How many layers are pooled; None if some may need it that cannot be."""
        if self._has_other_layers or not self._has_seen_calls:
            return None
        return len({layer for layer, _ in self._pools}) if self._fraction() < 1 else 0

    def end_step(self) -> None:
        """Call it after each optimizer step."""
        self._calls.clear()

    def _renormalize(self, layer: Any, arguments: tuple[Tensor, ...], output: Tensor) -> Tensor:
        """The layer's output as if it had normalized by its pool."""
        if not (layer.training and arguments):
            return output
        self._has_seen_calls = True
        fraction = self._fraction()
        has_few_values = 0 < output.numel() < VALUES_ENOUGH * output.shape[1]
        if not (has_few_values and fraction < 1):
            return output
        self._calls[layer] += 1
        if self._calls[layer] > CALLS_MAX:
            return output
        values = arguments[0].detach().float().transpose(0, 1).flatten(1)
        variance, mean = torch.var_mean(values, dim=1, correction=0)
        key = layer, self._calls[layer]
        pool = self._pools[key] = _pooled(self._pools.get(key), mean, variance, fraction)
        deviation = (pool.variance + layer.eps).sqrt()
        r = (variance + layer.eps).sqrt() / deviation
        d = (mean - pool.mean) / deviation
        shift = d if layer.weight is None else layer.weight * d
        if layer.bias is not None:
            shift = shift + layer.bias * (1 - r)
        by_channel = (-1, *[1] * (output.ndim - 2))
        return torch.addcmul(shift.view(by_channel), output, r.view(by_channel)).to(output.dtype)


def _pooled(pool: Pool | None, mean: Tensor, variance: Tensor, fraction: float) -> Pool:
    """The pool with a further batch. One that has overflowed, as under float16, is left out."""
    pool = pool or Pool(torch.zeros_like(mean), torch.ones_like(variance), batches=0)
    weight = max(fraction, 1 / (pool.batches + 1))
    between = weight * (1 - weight) * (mean - pool.mean).square()
    new_variance = pool.variance.lerp(variance, weight) + between
    is_finite = new_variance.isfinite()
    return Pool(
        mean=pool.mean.lerp(mean, weight).where(is_finite, pool.mean),
        variance=new_variance.where(is_finite, pool.variance),
        batches=pool.batches + 1,
    )
