"""Gives BatchNorm layers with few values per channel the statistics of a larger batch.

A layer normalizes each channel by the mean μ and the deviation σ of its values in the batch. Of a
few values these are mostly noise, and a part of the batch has fewer than the script alone. So such
a layer uses μ' and σ' of a moving average over recent steps, its `Pool`:

    y = γ (r (x - μ) / σ + d) + β,    r = σ / σ',    d = (μ - μ') / σ'

r and d count as constants, so the gradient still allows for the batch's own statistics. This is
batch renormalization (Ioffe 2017, arXiv 1702.03275). The newest batch has the weight f in the pool,
the learner's fraction of the rows, which keeps r and |d| below 1 / √f. The layer's own running
statistics do not change.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.module_tracker import ModuleTracker

from decodiloco.learner.batch_norm.hooks import ModelHooks

# From this many values per channel on, the pool's lag costs more loss than the batch's noise.
VALUES_ENOUGH = 128
CALLS_MAX = 256  # of one layer in one step, as in a recurrent net; later calls share a pool


class Pool(NamedTuple):
    """A layer's moving statistics, by channel and in float32."""

    mean: Tensor
    variance: Tensor
    batches: int


class PooledNorms:
    """Hooks on a model's BatchNorm layers. `fraction` tells the learner's fraction of the rows."""

    def __init__(self, model: nn.Module, hooks: ModelHooks, fraction: Callable[[], float]) -> None:
        self._fraction = fraction
        # Each call of a step has its own pool: a discriminator sees real and fake images in turns.
        # Those without gradients are counted apart, since a script may add one now and then.
        self._pools: dict[tuple[nn.Module, bool, int], Pool] = {}
        self._calls: Counter[tuple[nn.Module, bool]] = Counter()  # in this step
        # The batch's mean, r and d of each call in this step, for activation checkpointing.
        self._used: dict[nn.Module, list[Tensor]] = defaultdict(list)
        self._tracker = ModuleTracker()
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
        return len({layer for layer, *_ in self._pools}) if self._fraction() < 1 else 0

    def end_step(self) -> None:
        """Call it after each optimizer step."""
        self._calls.clear()
        self._used.clear()

    def _renormalize(self, layer: Any, arguments: tuple[Tensor, ...], output: Tensor) -> Tensor:
        """The layer's output as if it had normalized by its pool."""
        if not (layer.training and arguments):
            return output
        self._has_seen_calls = True
        fraction = self._fraction()
        has_few_values = 0 < output.numel() < VALUES_ENOUGH * output.shape[1]
        if not (has_few_values and fraction < 1):
            return output
        values = arguments[0].detach().float().transpose(0, 1).flatten(1)
        variance, mean = torch.var_mean(values, dim=1, correction=0)
        if self._tracker.is_bw and self._used[layer]:
            r, d = self._corrections_used(layer, mean)
        else:
            r, d = self._new_corrections(layer, mean, variance)
        shift = d if layer.weight is None else layer.weight * d
        if layer.bias is not None:
            shift = shift + layer.bias * (1 - r)
        by_channel = (-1, *[1] * (output.ndim - 2))
        return torch.addcmul(shift.view(by_channel), output, r.view(by_channel)).to(output.dtype)

    def _new_corrections(self, layer: Any, mean: Tensor, variance: Tensor) -> tuple[Tensor, Tensor]:
        """Adds a batch to its pool, and returns its r and d."""
        kind = layer, torch.is_grad_enabled()
        self._calls[kind] += 1
        key = *kind, min(self._calls[kind], CALLS_MAX)
        pool = self._pools[key] = _pooled(self._pools.get(key), mean, variance, self._fraction())
        deviation = (pool.variance + layer.eps).sqrt()
        r = (variance + layer.eps).sqrt() / deviation
        d = (mean - pool.mean) / deviation
        self._used[layer].append(torch.stack([mean, r, d]))
        return r, d

    def _corrections_used(self, layer: Any, mean: Tensor) -> tuple[Tensor, Tensor]:
        """r and d of the call that the backward pass recomputes: the last that had this mean."""
        used = torch.stack(self._used[layer][::-1])
        distances = (used[:, 0] - mean).abs().sum(1).nan_to_num(torch.inf)
        _, r, d = used.index_select(0, distances.argmin(0, keepdim=True))[0]
        return r, d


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
