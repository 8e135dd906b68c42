"""Reads one rank's optimizer state from the blobs of a checkpoint of any number of ranks.

`format` says how it is stored.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from decodiloco.fragments.part import Part, is_tiling, local_tensor, part_of
from decodiloco.learner.checkpoint.format import (
    DTYPES,
    MODEL_PREFIX,
    PART_PREFIX,
    SCALARS,
    Notes,
    parse_part_name,
)
from decodiloco.learner.checkpoint.optimizers import InnerOptimizer, OptimizerState
from decodiloco.store.formats.header import CHUNK_BYTES
from decodiloco.store.formats.tensors import TensorBlob

Allocate = Callable[[torch.dtype, tuple[int, ...]], torch.Tensor]


@dataclass(frozen=True, slots=True, order=True)
class _Source:
    """A stored array. Sorting gives the order of the blobs' bytes."""

    rank: int
    index: int
    name: str


class StateReader:
    """Rebuilds state from notes: `build` allocates tensors, `fill` reads each needed chunk once.

    Malformed notes raise Python's and torch's own errors.
    """

    def __init__(self, blobs: Sequence[TensorBlob]) -> None:
        self._blobs = blobs
        # Rank 0's arrays, by name.
        self._whole = {name: _Source(0, at, name) for at, name in enumerate(blobs[0].names)}
        # By array name, where each shard is stored.
        self._parts: dict[str, dict[Part, _Source]] = defaultdict(dict)
        # The reads that `fill` is to make.
        self._pending: dict[_Source, Callable[[TensorBlob], None]] = {}
        for rank, blob in enumerate(blobs):
            for index, name in enumerate(blob.names):
                if name.startswith(PART_PREFIX):
                    array_name, part = parse_part_name(name)
                    self._parts[array_name].setdefault(part, _Source(rank, index, name))

    def build(self, optimizer: InnerOptimizer, notes: Notes) -> OptimizerState:
        """The state that the notes describe. Its tensors have no values before `fill`."""

        def fields(described: Notes, name: str | None = None) -> dict[str, Any]:
            return {
                key: self.value(value, partial(optimizer.allocate, name, key))
                for key, value in described.items()
            }

        state: dict[Any, Any] = fields(notes["shared"])
        for name, parameter in optimizer.parameters.items():
            if notes["state"].get(name):
                state[parameter] = fields(notes["state"][name], name)
        return OptimizerState(state, [fields(counters) for counters in notes["counters"]])

    def fill(self) -> None:
        """Reads the values of all tensors built so far."""
        for rank, blob in enumerate(self._blobs):
            reader = blob.with_chunk_source(blob.read_chunk)  # its cached chunk is freed with it
            for source in sorted(source for source in self._pending if source.rank == rank):
                self._pending.pop(source)(reader)

    def value(self, described: Any, allocate: Allocate) -> Any:
        """The value that one entry of the notes describes. Its tensors are empty before `fill`."""
        match described:
            case ["tensor", name, dtype, shape]:
                return self._tensor(name, DTYPES[dtype], shape, allocate)
            case ["sparse", shape, is_coalesced, indices, values]:
                indices = self.value(indices, allocate)
                values = self.value(values, allocate)
                # The indices must have their values before torch can check them.
                self.fill()
                return torch.sparse_coo_tensor(
                    indices, values, shape, is_coalesced=is_coalesced, check_invariants=True
                )
            case ["list", items]:
                return [self.value(item, allocate) for item in items]
            case ["tuple", items]:
                return tuple(self.value(item, allocate) for item in items)
            case ["dict", pairs]:
                return {key: self.value(item, allocate) for key, item in pairs}
        if not isinstance(described, SCALARS):
            raise TypeError("a value of an unknown kind")
        return described

    def _tensor(
        self, name: str, dtype: torch.dtype, shape: tuple[int, ...], allocate: Allocate
    ) -> torch.Tensor:
        """Allocates a stored tensor, and plans the reads that `fill` it with this rank's part.

        It uses each array once and checks its size first, so the blobs bound the allocation.
        """
        sources = self._parts.pop(name, {})
        if name in self._whole:
            sources = {Part((0,) * len(shape), shape): self._whole.pop(name)}
        if not all(type(size) is int for size in shape):
            raise TypeError(f"{name} has a malformed shape")
        if sum(part.elements for part in sources) != math.prod(shape):
            raise ValueError(f"{name} is incomplete")
        for part, source in sources.items():
            if self._blobs[source.rank].size_bytes(source.name) != part.elements * dtype.itemsize:
                raise ValueError(f"{source.name} has the wrong size")
        tensor = allocate(dtype, shape)
        own = part_of(tensor)
        covered = []
        for part, source in sources.items():
            both = own.overlap(part)
            if both is not None:
                covered.append(both.within(own))
                into = local_tensor(tensor)[both.within(own).slices]
                self._pending[source] = partial(
                    _copy_rows, source.name, dtype, part.shape, both.within(part), into
                )
        if not is_tiling(covered, own.shape):
            raise ValueError(f"the parts of {name} overlap or leave a gap")
        return tensor


def _copy_rows(
    name: str,
    dtype: torch.dtype,
    shape: tuple[int, ...],
    wanted: Part,
    into: torch.Tensor,
    blob: TensorBlob,
) -> None:
    """Copies a part of a stored array of this shape, about one chunk at a time."""
    if not shape:
        shape = (1,)
        wanted = Part((0,), (1,))
        into = into.unsqueeze(0)
    row_bytes = math.prod(shape[1:]) * dtype.itemsize
    start = wanted.start[0] * row_bytes
    for rows in torch.split(into, max(1, CHUNK_BYTES // row_bytes)):
        stop = start + len(rows) * row_bytes
        stored = torch.from_numpy(blob.read_bytes(name, start, stop)).view(dtype)
        values = stored.view(-1, *shape[1:])[(slice(None), *wanted.slices[1:])]
        # Only moments must be finite, since a model's buffer may be a mask of -inf. The extremes
        # show any NaN or infinity, without the temporaries of `torch.isfinite`.
        is_moment = not name.removeprefix(PART_PREFIX).startswith(MODEL_PREFIX)
        if is_moment and not all(math.isfinite(extreme) for extreme in torch.aminmax(values)):
            raise ValueError(f"{name} is not finite")
        rows.copy_(values)
        start = stop
