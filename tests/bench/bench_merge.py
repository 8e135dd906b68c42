"""Merge and outer step of one tensor in memory, compared with the naive PyTorch baseline.

Ours takes the sums of squares from the headers and verifies them in its one pass over the deltas.
The second baseline only reads the same bytes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from fractions import Fraction
from functools import lru_cache
from itertools import product

import numpy as np
import numpy.typing as npt
import torch

from decodiloco.exact import TILE_ELEMENTS, Floats, square_sum
from decodiloco.merge import tensor_compiled
from decodiloco.merge.compiled import EncodedElements
from decodiloco.merge.plan import Clipping, Rule, compute_factor_and_norm, plan_merge
from decodiloco.merge.tensor_buffer import ArrayBuffer, split_tiles
from decodiloco.merge.tensor_compiled import TileExecutor
from decodiloco.store.byte_buffer import MEMORY_BYTES_MAX, MemoryBuffer
from decodiloco.store.formats.codecs import decode, to_bf16
from tests.bench.figures import Figure, at_least, at_most, interleaved

MILLION = 1 << 20
LEARNERS = {1: (2, 4, 8, 16), 8: (2, 4, 8, 16), 32: (2, 16), 100: (4,)}
"""How many deltas, by millions of elements: torch holds three copies of them."""

MEAN_MILLIONS_MAX = 8
RATES = (0.7, 0.9)


@dataclass(frozen=True, slots=True)
class MergeCase:
    """One tensor of `learners` deltas, and how it is merged."""

    rule: Rule
    codec: str
    learners: int
    millions: int
    threads: int

    def __str__(self) -> str:
        text = f"{self.rule} {self.codec} {self.learners} x {self.millions} M"
        return f"{text}, {self.threads} thread{'s' * (self.threads > 1)}"


def figures(quick: bool) -> Iterator[Figure]:
    """Two figures a case: the time as a share of torch's, and the rate as one of reading's."""
    for case in _cases(quick):
        yield from _figures_of(case, repeats=3 if quick or case.millions > 8 else 5)


def _cases(quick: bool) -> Iterator[MergeCase]:
    """Cases with the same deltas are adjacent. To save time, the mean skips large sizes."""
    for millions, learners in ({8: (2, 8)} if quick else LEARNERS).items():
        for count, codec, threads in product(learners, ("bf16", "fp32"), (1, 2)):
            yield MergeCase("radial", codec, count, millions, threads)
            if millions <= MEAN_MILLIONS_MAX:
                yield MergeCase("mean", codec, count, millions, threads)


def _figures_of(case: MergeCase, repeats: int) -> Iterator[Figure]:
    arrays = MergeInputs.drawn(case.codec, case.learners, case.millions * MILLION)
    pool = ThreadPoolExecutor(case.threads)
    executor = TileExecutor(pool, case.threads) if case.threads > 1 else TileExecutor()
    torch.set_num_threads(case.threads)
    results = interleaved(
        {
            "ours": arrays.merging(case.rule, executor),
            "torch": _naive_torch(case, arrays),
            "read": lambda: list(pool.map(np.max, arrays.split(case.threads))),
        },
        repeats,
        time.process_time if case.threads == 1 else time.perf_counter,
    )
    pool.shutdown()
    ours, other, read = results["ours"], results["torch"], results["read"]
    yield Figure(
        f"merge: {case}", ours.over(other), "of torch", at_most(0.2),
        f"{1e3 * ours.least:.1f} ms, torch {1e3 * other.least:.1f} ms",
    )  # fmt: skip
    rate = arrays.nbytes / ours.least / 1e9
    text = f"{rate:.1f} GB/s, reading {arrays.nbytes / read.least / 1e9:.1f}"
    yield Figure(f"merge: {case}", read.over(ours), "of reading", at_least(0.2), text)


@dataclass(frozen=True, slots=True)
class MergeInputs:
    """What one tensor's merge reads."""

    deltas: list[EncodedElements]
    parameter: Floats
    momentum: Floats

    @classmethod
    @lru_cache(maxsize=1)
    def drawn(cls, codec: str, learners: int, size: int) -> MergeInputs:
        draw = np.random.default_rng(0)
        floats = [draw.standard_normal(size, np.float32) for _ in range(learners + 2)]
        *deltas, parameter, momentum = floats
        coded = [to_bf16(delta) for delta in deltas] if codec == "bf16" else deltas
        return cls([*coded], parameter, momentum)

    @property
    def nbytes(self) -> int:
        return sum(delta.nbytes for delta in self.deltas) + 2 * self.parameter.nbytes

    def split(self, threads: int) -> list[npt.NDArray[np.uint32]]:
        """All of them as 32-bit integers, each in as many parts as there are threads."""
        views = [each.view(np.uint32) for each in (*self.deltas, self.parameter, self.momentum)]
        return [part for each in views for part in np.array_split(each, threads)]

    def merging(self, rule: Rule, executor: TileExecutor) -> Callable[[], object]:
        """The work of merging these and of the outer step."""
        weights = [Fraction(1 + index) for index in range(len(self.deltas))]
        squares = [square_sum(_decoded(delta)) for delta in self.deltas]

        def merge() -> object:
            plan = plan_merge(rule, weights, squares, Clipping(None))
            streams = [_streamed(delta) for delta in self.deltas]
            made = (
                ArrayBuffer(_allocate(self.parameter.nbytes)),
                ArrayBuffer(_allocate(self.parameter.nbytes)),
            )
            sums, _ = tensor_compiled.sum_deltas(streams, plan, made[1], executor)
            assert list(sums.delta_squares) == squares
            factor, _ = compute_factor_and_norm(plan, sums)
            before = split_tiles(self.parameter), split_tiles(self.momentum)
            tensor_compiled.apply_outer_step(*before, made, factor, RATES, executor)
            return made

        return merge


def _allocate(nbytes: int) -> Floats:
    """Allocates a result as a merge does: from the pool, unless it is too large."""
    if nbytes <= MEMORY_BYTES_MAX:
        return MemoryBuffer(nbytes).reserve(0, nbytes).view(np.float32)
    return np.empty(nbytes // 4, np.float32)


def _naive_torch(case: MergeCase, arrays: MergeInputs) -> Callable[[], object]:
    """The naive PyTorch baseline: stack, norms, directions and `torch.optim.SGD`."""
    weights = torch.arange(1.0, 1.0 + case.learners)
    shares = (weights / weights.sum())[:, None]
    held = torch.from_numpy(arrays.parameter.copy())
    optimizer = torch.optim.SGD([held], lr=RATES[0], momentum=RATES[1], nesterov=True)
    optimizer.state[held]["momentum_buffer"] = torch.from_numpy(arrays.momentum.copy())
    offered = [torch.from_numpy(delta) for delta in arrays.deltas]
    if case.codec == "bf16":
        offered = [bits.view(torch.bfloat16) for bits in offered]

    def merge() -> object:
        stack = torch.stack(offered).float()
        if case.rule == "mean":
            gradient = (shares * stack).sum(0)
        else:
            norms = stack.norm(dim=1, keepdim=True)
            direction = (shares * (stack / norms)).sum(0)
            gradient = direction / direction.norm() * (shares * norms).sum()
        held.grad = gradient
        optimizer.step()
        return held

    return merge


def _streamed(delta: EncodedElements) -> Iterator[EncodedElements]:
    for start in range(0, len(delta), TILE_ELEMENTS):
        yield delta[start : start + TILE_ELEMENTS]


def _decoded(delta: EncodedElements) -> Floats:
    return decode(delta.data, "fp32" if delta.dtype == np.float32 else "bf16")
