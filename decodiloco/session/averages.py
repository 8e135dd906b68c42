"""Gives a registered EMA the horizon that it has alone, where learners divide the steps.

The script's update is e ← e + a (w - e), and a sample of e and w shows a. If one step of this
learner stands for k of the script, e is moved on by 1 - (1 - a)^(k - 1). While 1 / a grows, as in a
warm-up or a plain mean, the horizon is a fraction of the run, and needs no correction.
"""

from __future__ import annotations

import torch

from decodiloco.fragments.part import local_tensor
from decodiloco.learner.checkpoint.registered import largest
from decodiloco.learner.tensors.masters import sample_of
from decodiloco.learner.tensors.user_model import UserModel

GROWTH_MIN = 0.01  # of 1 / a in one update
COSINE_MIN = 0.9  # between the update and w - e


class AverageHorizon:
    """Call `look` before and after whatever may update an average."""

    def __init__(self, trained: UserModel) -> None:
        self._trained = trained
        self._samples: dict[str, torch.Tensor] = {}
        self._horizons: dict[str, float] = {}  # the longest so far

    def look(self, own_steps: float, begins_epoch: bool) -> None:
        """`own_steps` is 1 / k. Unless that is 1, it waits for the device."""
        # An update between two epochs is made as often as alone.
        before, self._samples = {} if begins_epoch else self._samples, {}
        for name, pairs in self._trained.state.copies().items() if own_steps != 1 else ():
            average, weights = largest(pairs)
            if name in before and (rate := self._rate(name, before[name], average, weights)):
                for own, model in ([*map(local_tensor, pair)] for pair in pairs):
                    own.data.lerp_(model.to(own), 1 - (1 - rate) ** (1 / own_steps - 1))
            self._samples[name] = sample_of(average)

    def _rate(self, name: str, old: torch.Tensor, new: torch.Tensor, aim: torch.Tensor) -> float:
        """The a of an update that needs a correction; otherwise 0."""
        moved, way = (sample_of(new) - old).double(), (sample_of(aim) - old).double()
        if not moved @ way > COSINE_MIN * moved.norm() * way.norm():
            return 0.0
        horizon, longest = float(way @ way / (moved @ way)), self._horizons.get(name, 0.0)
        self._horizons[name] = max(horizon, longest)
        return 1 / horizon if 1 < horizon < longest + GROWTH_MIN else 0.0
