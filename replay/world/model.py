"""The small torch model that a simulated learner trains."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch
from torch import nn

PULL, NOISE = np.float32(0.05), np.float32(0.01)
ELEMENTS = 17  # of a fragment: a 3 x 4 matrix and an embedding of 5 rows, which has its own rule


class ToyModel(nn.Module):
    """Two tensors per fragment; one tensor of the second fragment is bfloat16.

    A step is noisy gradient descent on the squared distance to a goal that all learners share. It
    is computed in numpy, in the tensors' own memory: autograd would take most of a seed's time.

    As if no token selected them, the last row of each embedding and all rows of the first one never
    move. So deltas hold exact zeros: single ones, and a whole block of a quantizing codec.
    """

    def __init__(self, fragments: int, seed: int, noise_seed: int = 0) -> None:
        super().__init__()
        shared = np.random.default_rng(seed)
        self.values, self._goal = shared.standard_normal((2, fragments * ELEMENTS), np.float32)
        self._noise = np.random.default_rng(noise_seed)
        moves = np.ones((fragments, ELEMENTS), bool)
        moves[:, -1] = moves[0, 12:] = False
        self._moves = moves.reshape(-1)
        self._rounded: list[tuple[torch.Tensor, torch.Tensor]] = []
        for index, part in enumerate(torch.from_numpy(self.values).view(fragments, ELEMENTS)):
            matrix, rows = part[:12].view(3, 4), part[12:].view(5, 1)
            if index == 1:
                self._rounded.append((rows, rows := rows.bfloat16()))
            self.register_parameter(f"matrix{index}", nn.Parameter(matrix))
            self.add_module(f"embedding{index}", nn.Embedding(5, 1, _weight=rows))

    def train_step(self) -> float:
        """Returns the largest distance as the loss, which no order of summation can change."""
        for exact, rounded in self._rounded:
            exact.copy_(rounded)
        distance = (self._goal - self.values) * self._moves
        step = PULL * distance + NOISE * self._noise.standard_normal(distance.size, np.float32)
        np.add(self.values, step, out=self.values, where=self._moves)
        for exact, rounded in self._rounded:
            rounded.copy_(exact)
        return float(np.maximum.reduce(np.abs(distance)))


@contextmanager
def seeded_global_generators() -> Iterator[None]:
    """Fixes the random states of Python, numpy and torch, which every checkpoint contains."""
    states = random.getstate(), np.random.get_state(), torch.get_rng_state()
    random.seed(0)
    np.random.seed(0)
    torch.default_generator.manual_seed(0)
    try:
        yield
    finally:
        random.setstate(states[0])
        np.random.set_state(states[1])
        torch.set_rng_state(states[2])
