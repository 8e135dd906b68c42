"""Watches how far a training loop has lowered its learning rate.

The learner reports it with each step. The outer learning rate's cooldown, and the merge's handling
of very short deltas, depend on it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from numbers import Real

import torch

# Prodigy and similar optimizers have `betas` too, but their `lr` of about 1 is not a step size.
ADAM_RATE_MAX = 0.1
PEAK_KEYS = "lr", "initial_lr", "max_lr"


class InnerRate:
    """The optimizers' learning rate, and its peak since the join or as noted by a scheduler."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self._optimizers = optimizers
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        rates = (group.get(key) for group in groups for key in PEAK_KEYS)
        self._peak = max((_on_host(rate, may_wait=True) for rate in rates), default=0.0)

    @property
    def current(self) -> float:
        """The highest learning rate of any parameter group; 0 if none can be read."""
        return self._highest("lr")

    @property
    def peak(self) -> float:
        """The highest learning rate that has been seen, or that a scheduler has noted."""
        self._peak = max(self._peak, *map(self._highest, PEAK_KEYS))
        return self._peak

    @property
    def of_adam(self) -> float:
        """The highest learning rate of an Adam-like group, which is about its step size; or 0."""
        groups = (group for optimizer in self._optimizers for group in optimizer.param_groups)
        rates = (_on_host(group.get("lr")) for group in groups if "betas" in group)
        return max((rate for rate in rates if rate <= ADAM_RATE_MAX), default=0.0)

    def fraction_of_peak(self) -> float:
        """The learning rate as a fraction of its peak; 0 if it cannot be read."""
        rate = self.current
        peak = self.peak
        return rate / peak if rate else 0.0

    def _highest(self, key: str) -> float:
        """The highest value of this key in any parameter group; 0 if none can be read."""
        groups = (group for optimizer in self._optimizers for group in optimizer.param_groups)
        return max((_on_host(group[key]) for group in groups if key in group), default=0.0)


def _on_host(rate: object, may_wait: bool = False) -> float:
    """A learning rate as a float, or 0 if it is unknown.

    Adafactor may have None. A tensor on a GPU is read only if `may_wait`, since that synchronizes.
    """
    if isinstance(rate, torch.Tensor):
        is_readable = (may_wait or rate.is_cpu) and rate.numel() == 1
        if is_readable:
            rate = rate.item()
    if isinstance(rate, Real) and 0 < float(rate) < math.inf:
        return float(rate)
    return 0.0
