"""The elements of a tensor for which one rank keeps anchors, computes deltas and applies patches.

A *position* counts within the flattened tensor, an *index* within the flattened shard. Both rise
together, so the shard's elements of any range of positions are a range of indices.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Protocol

import numpy as np
import torch

from decodiloco.exact import BLOCK_ELEMENTS, Floats
from decodiloco.fragments.part import Part

THREAD_ELEMENTS_MIN = 2**21  # less work is not worth a thread
ENCODING_THREADS_MAX = 8  # of one transfer; more would wait for the disk or the memory
# Rank 0 relays this many float32 values (4 MiB) at a time, so it never holds others' whole shards.
SLAB_ELEMENTS = 2**20


@dataclass(frozen=True)
class Share:
    """A part of a tensor of `shape`."""

    shape: tuple[int, ...]
    part: Part

    @classmethod
    def whole(cls, shape: tuple[int, ...]) -> Share:
        return cls(shape, Part((0,) * len(shape), shape))

    @cached_property
    def blocks(self) -> range:
        """The positions that this rank encodes by itself: its whole blocks, if it is contiguous.

        A block is that of the sum of squares, and so a multiple of those of all codecs.
        """
        if self._run_elements < self.part.elements or not self.part.elements:
            return range(0)
        first = self.position_of(0)
        stop = first + self.part.elements
        if stop < math.prod(self.shape):
            stop -= stop % BLOCK_ELEMENTS
        first += -first % BLOCK_ELEMENTS
        return range(first, stop) if first < stop else range(0)

    def position_of(self, index: Any) -> Any:
        """The position of one index, or the positions of an array of them."""
        position, stride = 0 * index, 1
        for size, start, held in reversed(self._axes):
            index, offset = divmod(index, held)
            position, stride = position + (start + offset) * stride, stride * size
        return position

    def indices(self, positions: range) -> range:
        return range(self._count_before(positions.start), self._count_before(positions.stop))

    def positions(self, indices: range) -> range:
        """The shortest range that contains these elements, of which there must be some."""
        return range(self.position_of(indices.start), self.position_of(indices.stop - 1) + 1)

    def take(self, values: Floats, first: int) -> Floats:
        """The shard's elements among the tensor's `values` from position `first` on."""
        runs = [values[run] for run in self._runs(first, len(values))]
        return runs[0] if len(runs) == 1 else np.concatenate([values[:0], *runs])

    def put(self, values: Floats, first: int, taken: Floats) -> None:
        """The inverse of `take`."""
        done = 0
        for run in self._runs(first, len(values)):
            values[run] = taken[done : done + run.stop - run.start]
            done += run.stop - run.start

    @cached_property
    def _axes(self) -> list[tuple[int, int, int]]:
        return list(zip(self.shape, self.part.start, self.part.shape, strict=True))

    @cached_property
    def _run_elements(self) -> int:
        """How many consecutive elements the shard has between two gaps."""
        cut = [axis for axis, (size, _, held) in enumerate(self._axes) if held < size]
        return math.prod(self.part.shape[max(cut, default=0) :])

    def _runs(self, first: int, elements: int) -> list[slice]:
        indices, length = self.indices(range(first, first + elements)), self._run_elements
        if not indices:
            return []
        starts = np.arange(indices.start - indices.start % length, indices.stop, length)
        return [
            slice(max(start, 0), min(start + length, elements))
            for start in (self.position_of(starts) - first).tolist()
        ]

    def _count_before(self, position: int) -> int:
        count, stride, inner = 0, math.prod(self.shape), self.part.elements
        if position >= stride or not inner:
            return inner
        for size, start, held in self._axes:
            stride, inner = stride // size, inner // held
            offset, position = divmod(position, stride)
            count += min(max(offset - start, 0), held) * inner
            if not start <= offset < start + held:
                break
        return count


class Shards(Protocol):
    """How the ranks of a learner divide the layout's entries; see `ranks.sharding`."""

    rank: int
    ranks: int
    own: dict[str, Share]

    def spread(self, held: Mapping[str, torch.Tensor]) -> None: ...


def encoding_threads(cores: int, ranks: int) -> int:
    """The threads of each rank.

    Ranks on several hosts count as if they were on one, since their shards are small.
    """
    return min(ENCODING_THREADS_MAX, max(1, cores // ranks))


def split_range(positions: range, size: int) -> list[range]:
    """Consecutive ranges of `size` elements; the last may be shorter."""
    return [positions[start : start + size] for start in range(0, len(positions), size)]
