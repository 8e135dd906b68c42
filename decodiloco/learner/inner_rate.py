"""Watches how far a training loop has lowered its learning rate."""

from __future__ import annotations

import math
from collections.abc import Sequence
from numbers import Real

import torch

ADAM_RATE_MAX = 0.1  # Prodigy and its kin have `betas` too, and a "rate" of 1
PEAK_KEYS = "lr", "initial_lr", "max_lr"


class InnerRate:
    """The peak is the highest rate since the join, or the one that a scheduler has noted."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self._optimizers = optimizers
        groups = [group for each in optimizers for group in each.param_groups]
        rates = (group.get(key) for group in groups for key in PEAK_KEYS)
        self._peak = max((_on_host(each, may_wait=True) for each in rates), default=0.0)

    @property
    def current(self) -> float:
        """The highest rate of any parameter group; 0 if none can be read."""
        return self._highest("lr")

    @property
    def peak(self) -> float:
        self._peak = max(self._peak, *map(self._highest, PEAK_KEYS))
        return self._peak

    @property
    def of_adam(self) -> float:
        """The highest rate of a group whose steps move an element by about its rate; or 0."""
        groups = (group for each in self._optimizers for group in each.param_groups)
        rates = (_on_host(group.get("lr")) for group in groups if "betas" in group)
        return max((each for each in rates if each <= ADAM_RATE_MAX), default=0.0)

    def share_of_peak(self) -> float:
        """From 0 to 1; 0 if no rate can be read."""
        rate, peak = self.current, self.peak
        return rate / peak if rate else 0.0

    def _highest(self, key: str) -> float:
        groups = (group for each in self._optimizers for group in each.param_groups)
        return max((_on_host(group[key]) for group in groups if key in group), default=0.0)


def _on_host(rate: object, may_wait: bool = False) -> float:
    """Adafactor may have None, and reading a tensor on a GPU would wait for it."""
    if isinstance(rate, torch.Tensor) and (may_wait or rate.is_cpu) and rate.numel() == 1:
        rate = rate.item()
    return float(rate) if isinstance(rate, Real) and 0 < float(rate) < math.inf else 0.0
