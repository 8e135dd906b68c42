"""A model and optimizers whose every step is a hash of all that the script has seen before it.

So any other number changes a delta, however small the learning rate is. The bits do not depend on
the CPU: gradients come from single elementwise operations, and a step adds ±2⁻⁸ to each weight.
The stored runs depend on every value that is hashed here, and on their order.
"""

import hashlib
import random

import numpy as np
import torch
from torch.utils.data import Dataset, IterableDataset

WEIGHTS = 32
STEP_SIZE = 2**-8
SETTINGS = "lr", "momentum", "betas", "weight_decay"  # what a session scales within a step


def draws():
    """One integer from each global generator."""
    return [random.getrandbits(16), int(np.random.randint(2**16)), int(torch.randint(2**16, ()))]


def signs(*values):
    """A hash of plain Python values, as WEIGHTS numbers that are 1 or -1."""
    digest = hashlib.sha256(repr(values).encode()).digest()
    return torch.tensor([1.0 if byte % 2 else -1.0 for byte in digest[:WEIGHTS]])


class Witness(torch.nn.Module):
    """Seeds the global generators, as a script does. `pace` lets the time of so many rows pass."""

    def __init__(self, pace):
        super().__init__()
        for seed in (random.seed, np.random.seed, torch.manual_seed):
            seed(0)
        self.weight = torch.nn.Parameter(torch.zeros(WEIGHTS))
        self._pace = pace
        self._seen = []  # since the last step
        self._rows = 0  # trained since then

    def see(self, *values):
        self._seen.append(values)

    def forward(self, labels):
        """The loss is 1, and its gradient a hash of the rows and of new random numbers."""
        if not self.training:
            self.see("evaluated", self.weight.tolist())
            return {"loss": torch.ones(())}
        self._rows += len(labels)
        with torch.enable_grad():  # learners in one process share that mode
            zeros = (self.weight - self.weight.detach()) * signs(labels.tolist(), draws())
            return {"loss": 1 + zeros.sum()}

    def optimizer(self, kind=torch.optim.SGD, **settings):
        """A subclass of `kind`, since a session chooses its factors by the optimizer's class."""
        move = self._move

        class Hashing(kind):
            def step(self, closure=None):
                loss = closure() if closure else None
                move([self.param_groups[0].get(name) for name in SETTINGS])
                return loss

        return Hashing(self.parameters(), STEP_SIZE, **settings)

    def _move(self, settings):
        self.weight.data += STEP_SIZE * signs(self._seen, settings, self.weight.grad.tolist())
        self._seen.clear()
        self._pace(self._rows)
        self._rows = 0


class Rows(Dataset):
    """Each row has its index and, like an augmented image, some random numbers."""

    def __init__(self, count):
        self._count = count

    def __len__(self):
        return self._count

    def __getitem__(self, index):
        return {"labels": torch.tensor([index, *draws()])}


class Stream(IterableDataset):
    """Such rows without a length, shuffled by the global `random`."""

    def __init__(self, count):
        self._rows = Rows(count)

    def __iter__(self):
        order = [*range(len(self._rows))]
        random.shuffle(order)
        return (self._rows[index] for index in order)
