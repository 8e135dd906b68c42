"""Gives a registered EMA the horizon that it has alone, where a learner has fewer or more steps.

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
    """Corrects the averages in a script's `state`. Call `correct` around whatever updates them."""

    def __init__(self, trained: UserModel) -> None:
        self._trained = trained
        # By name, a few values of each average at the last call.
        self._samples: dict[str, torch.Tensor] = {}
        self._horizons: dict[str, float] = {}  # by name, the largest 1 / a so far

    def correct(self, own_steps: float, begins_epoch: bool) -> None:
        """Moves each average that was updated since the last call on, for the others' steps.

        `own_steps` is 1 / k. Unless that is 1, it waits for the device.
        """
        # An update between two epochs is made as often as alone.
        before = {} if begins_epoch else self._samples
        self._samples = {}
        if own_steps == 1:
            return
        for name, pairs in self._trained.state.copies().items():
            average, weights = largest(pairs)
            rate = (
                self._update_rate(name, before[name], average, weights) if name in before else 0.0
            )
            if rate:
                for pair in pairs:
                    own, model = map(local_tensor, pair)
                    own.data.lerp_(model.to(own), 1 - (1 - rate) ** (1 / own_steps - 1))
            self._samples[name] = sample_of(average)

    def _update_rate(
        self, name: str, old: torch.Tensor, new: torch.Tensor, aim: torch.Tensor
    ) -> float:
        """Returns the a of an average's last update, or 0 if that needs no correction.

        `old` is a sample of the average before the update, `new` the average, and `aim` the
        weights.
        """
        moved = (sample_of(new) - old).double()
        way = (sample_of(aim) - old).double()
        has_moved_to_weights = moved @ way > COSINE_MIN * moved.norm() * way.norm()
        if not has_moved_to_weights:
            return 0.0
        horizon = float(way @ way / (moved @ way))
        longest = self._horizons.get(name, 0.0)
        self._horizons[name] = max(horizon, longest)
        has_fixed_horizon = 1 < horizon < longest + GROWTH_MIN
        return 1 / horizon if has_fixed_horizon else 0.0
