"""The small torch model that a simulated learner trains."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal

import numpy as np
import numpy.typing as npt
import torch
from torch import nn

from decodiloco.config import RunConfig
from decodiloco.fragments.layout import Layout
from decodiloco.fragments.partition import partition
from decodiloco.fragments.trained_tensors import TrainedTensors, trained_tensors

PULL = np.float32(0.05)
NOISE = np.float32(0.01)
ELEMENTS = 17  # of a fragment: a 3 x 4 matrix and an embedding of 5 rows, which has its own rule
COLUMNS = 32  # of the large tensors
STILL_ROWS = 20  # at the end of the table: more than two blocks of q4 and q2
SPLIT_ELEMENTS_MIN = 256
NOISE_OFFSETS = 1 << 17  # a step takes its noise from a table, at one of so many places


@dataclass(frozen=True, slots=True)
class IdlePlan:
    """On `learners`, a part of the model gets no gradient for a stretch of the run's merges.

    A step only multiplies it by 1 - `decay`. The part is the whole model, its two large tensors,
    one of them, or 15 of every 16 of their rows.
    """

    part: Literal["model", "large", "table", "wide", "rows"]
    learners: tuple[str, ...]
    from_merge: int
    until_merge: int
    decay: float

    def applies(self, learner: str, merges: int) -> bool:
        return learner in self.learners and self.from_merge <= merges < self.until_merge


class ToyModel(nn.Module):
    """Two tensors per fragment; one tensor of the second fragment is bfloat16.

    A step is noisy gradient descent on the squared distance to a goal that all learners share. It
    is computed in numpy, in the tensors' own memory: autograd would take most of a seed's time.

    As if no token selected them, the last row of each embedding and all rows of the first one never
    move. So deltas hold exact zeros: single ones, and a whole block of a quantizing codec.

    `rows` per fragment go to two more tensors, which are large enough for q4 and q2 and for being
    split: a third to a bfloat16 matrix, the rest to an embedding table.
    """

    def __init__(self, fragments: int, seed: int, noise_seed: int = 0, rows: int = 0) -> None:
        """Creates the parameters as views of one flat array, `values`, which a step updates.

        The array begins with two large tensors of `rows` rows per fragment in all. A 3 x 4 matrix
        and a 5 x 1 embedding follow for each fragment.
        """
        super().__init__()
        large_elements = fragments * rows * COLUMNS
        size = large_elements + fragments * ELEMENTS
        start, self._goal, self._noise = _shared_arrays(seed, size)
        self.values = start.copy()
        self._offsets = random.Random(noise_seed)
        # A mask that freezes the last row of each embedding and all of the first, so that deltas
        # have exact zeros.
        is_trained = np.ones((fragments, ELEMENTS), np.float32)
        is_trained[:, -1] = 0
        is_trained[0, 12:] = 0
        self._is_trained = np.concatenate(
            (np.ones(large_elements, np.float32), is_trained.reshape(-1))
        )
        # Each bfloat16 tensor, after the float32 view of `values` in which its step is computed.
        self._rounded: list[tuple[torch.Tensor, torch.Tensor]] = []
        values = torch.from_numpy(self.values)
        for index, part in enumerate(values[large_elements:].view(fragments, ELEMENTS)):
            matrix = part[:12].view(3, 4)
            column = part[12:].view(5, 1)
            if index == 1:  # so that the model has mixed precisions
                column = self._as_bfloat16(column)
            self.register_parameter(f"matrix{index}", nn.Parameter(matrix))
            self.add_module(f"embedding{index}", nn.Embedding(5, 1, _weight=column))
        # The elements that an `IdlePlan` can name.
        self._parts: dict[str, slice | npt.NDArray[np.intp]] = {"model": slice(size)}
        if large_elements:
            # Two thirds of the rows are an embedding table, whose last rows are frozen too.
            table, wide = (
                values[:large_elements].view(-1, COLUMNS).tensor_split([2 * fragments * rows // 3])
            )
            self._is_trained[table[:-STILL_ROWS].numel() : table.numel()] = 0
            self._parts |= {
                "large": slice(large_elements),
                "table": slice(table.numel()),
                "wide": slice(table.numel(), large_elements),
                "rows": _idle_rows(large_elements),
            }
            wide = self._as_bfloat16(wide)
            self.table = nn.Embedding(len(table), COLUMNS, _weight=table)
            self.wide = nn.Parameter(wide)

    def _as_bfloat16(self, exact: torch.Tensor) -> torch.Tensor:
        rounded = exact.bfloat16()
        self._rounded.append((exact, rounded))
        return rounded

    def train_step(self, idle: IdlePlan | None = None) -> float:
        """Moves the parameters a noisy step towards the goal, and returns the loss.

        The loss is the largest distance of an element from the goal: unlike a sum, it is the same
        on every machine. An `idle` part gets only weight decay. Tensors in bfloat16 are stepped in
        float32 and rounded again.
        """
        for exact, rounded in self._rounded:
            exact.copy_(rounded)
        step = self._goal - self.values
        step *= self._is_trained
        loss = float(np.maximum.reduce(np.abs(step)))
        offset = self._offsets.randrange(NOISE_OFFSETS)
        step *= PULL
        step += self._noise[offset : offset + step.size]
        step *= self._is_trained
        if idle is not None:
            part = self._parts[idle.part]
            step[part] = np.float32(-idle.decay) * self.values[part]
        np.add(self.values, step, out=self.values)
        for exact, rounded in self._rounded:
            rounded.copy_(exact)
        return loss


@lru_cache(maxsize=1)
def _shared_arrays(seed: int, size: int) -> tuple[npt.NDArray[np.float32], ...]:
    """Start, goal and noise: drawing normal numbers would be most of the cost of a step."""
    generator = np.random.default_rng(seed)
    start, goal = generator.standard_normal((2, size), np.float32)
    return start, goal, NOISE * generator.standard_normal(size + NOISE_OFFSETS, np.float32)


@lru_cache(maxsize=1)
def _idle_rows(elements: int) -> npt.NDArray[np.intp]:
    return np.flatnonzero(np.arange(elements) // COLUMNS % 16)


class _SplitTensors(TrainedTensors):
    def layout(self, run: RunConfig) -> Layout:
        return partition(self.specs, run, SPLIT_ELEMENTS_MIN)


def split_tensors(model: ToyModel) -> TrainedTensors:
    """What creates a run whose large tensors are split by rows, like those of a real model."""
    trained = trained_tensors(model)
    return _SplitTensors(trained.specs, trained.tensors, trained.read, trained.module)


@contextmanager
def seeded_global_generators() -> Iterator[None]:
    """Fixes the random states of Python, numpy and torch, which every checkpoint contains."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    torch_state = torch.get_rng_state()
    random.seed(0)
    np.random.seed(0)
    torch.default_generator.manual_seed(0)
    try:
        yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        torch.set_rng_state(torch_state)
