"""A shard: the elements of a tensor for which one rank keeps anchors, deltas and patches."""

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
    """One rank's shard: a rectangular `part` of a tensor of `shape`.

    `position` counts within the flattened tensor, and `index` within the flattened shard. Both rise
    together, so the shard's elements of any range of positions are a range of indices.
    """

    shape: tuple[int, ...]
    part: Part

    @classmethod
    def whole(cls, shape: tuple[int, ...]) -> Share:
        """The shard that is the whole tensor."""
        return cls(shape, Part((0,) * len(shape), shape))

    @cached_property
    def blocks(self) -> range:
        """The positions that this rank encodes by itself: its whole blocks, if it is contiguous.

        A block is that of the sum of squares, and so a multiple of those of all codecs.
        """
        if self._contiguous_elements < self.part.elements or not self.part.elements:
            return range(0)
        first = self.position_of(0)
        stop = first + self.part.elements
        if stop < math.prod(self.shape):
            stop -= stop % BLOCK_ELEMENTS
        first += -first % BLOCK_ELEMENTS
        return range(first, stop) if first < stop else range(0)

    def position_of(self, index: Any) -> Any:
        """The position of one index, or the positions of an array of them."""
        position = 0 * index
        stride = 1
        for size, start, held in reversed(self._axes):
            index, offset = divmod(index, held)
            position = position + (start + offset) * stride
            stride *= size
        return position

    def indices(self, positions: range) -> range:
        """The indices of the shard's elements that lie at these positions."""
        return range(self._count_before(positions.start), self._count_before(positions.stop))

    def positions(self, indices: range) -> range:
        """The shortest range of positions that contains these indices, which must not be empty."""
        return range(self.position_of(indices.start), self.position_of(indices.stop - 1) + 1)

    def take(self, values: Floats, first: int) -> Floats:
        """The shard's elements among the tensor's `values` from position `first` on."""
        pieces = [values[piece] for piece in self._contiguous_slices(first, len(values))]
        return pieces[0] if len(pieces) == 1 else np.concatenate([values[:0], *pieces])

    def put(self, values: Floats, first: int, taken: Floats) -> None:
        """Writes the shard's elements `taken` into the tensor's `values`; the inverse of `take`."""
        done = 0
        for piece in self._contiguous_slices(first, len(values)):
            values[piece] = taken[done : done + piece.stop - piece.start]
            done += piece.stop - piece.start

    @cached_property
    def _axes(self) -> list[tuple[int, int, int]]:
        """For each axis: the tensor's size, the shard's start and the shard's size."""
        return list(zip(self.shape, self.part.start, self.part.shape, strict=True))

    @cached_property
    def _contiguous_elements(self) -> int:
        """How many consecutive elements the shard has between two gaps."""
        cut = [axis for axis, (size, _, held) in enumerate(self._axes) if held < size]
        return math.prod(self.part.shape[max(cut, default=0) :])

    def _contiguous_slices(self, first: int, elements: int) -> list[slice]:
        """Where the shard lies in so many elements from position `first` on, as slices of those."""
        indices = self.indices(range(first, first + elements))
        length = self._contiguous_elements
        if not indices:
            return []
        starts = np.arange(indices.start - indices.start % length, indices.stop, length)
        return [
            slice(max(start, 0), min(start + length, elements))
            for start in (self.position_of(starts) - first).tolist()
        ]

    def _count_before(self, position: int) -> int:
        """How many of the shard's elements lie before this position."""
        count = 0
        stride = math.prod(self.shape)  # the tensor's elements per step along the current axis
        inner = self.part.elements  # the same for the shard
        if position >= stride or not inner:
            return inner
        for size, start, held in self._axes:
            stride = stride // size
            inner = inner // held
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
    """How many threads each rank uses to encode a delta or to patch a version.

    Ranks on several hosts count as if they were on one, since their shards are small.
    """
    return min(ENCODING_THREADS_MAX, max(1, cores // ranks))


def split_range(positions: range, size: int) -> list[range]:
    """Consecutive ranges of `size` elements; the last may be shorter."""
    return [positions[start : start + size] for start in range(0, len(positions), size)]
