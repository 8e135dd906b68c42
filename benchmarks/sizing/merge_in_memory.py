"""The merge and outer step of one tensor in memory, without reading or hashing."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from fractions import Fraction
from functools import lru_cache

import numpy as np

from decodiloco.exact import TILE_ELEMENTS, Floats, square_sum
from decodiloco.merge import tensor_compiled
from decodiloco.merge.compiled import EncodedElements
from decodiloco.merge.plan import Clipping, Rule, compute_factor_and_norm, plan_merge
from decodiloco.merge.tensor_buffer import ArrayBuffer, split_tiles
from decodiloco.merge.tensor_compiled import TileExecutor
from decodiloco.store.byte_buffer import MEMORY_BYTES_MAX, MemoryBuffer
from decodiloco.store.formats.codecs import decode, to_bf16

MILLION = 1 << 20
RATES = (0.7, 0.9)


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


def _streamed(delta: EncodedElements) -> Iterator[EncodedElements]:
    for start in range(0, len(delta), TILE_ELEMENTS):
        yield delta[start : start + TILE_ELEMENTS]


def _decoded(delta: EncodedElements) -> Floats:
    return decode(delta.data, "fp32" if delta.dtype == np.float32 else "bf16")
