"""The part of a tensor that one rank holds: all of a plain tensor, or a shard of a DTensor."""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeGuard

import numpy as np
import numpy.typing as npt
import torch

from decodiloco.fragments.layout import LayoutTensor

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor


@dataclass(frozen=True, slots=True)
class Part:
    """A box within a tensor. It is empty where a tensor has fewer rows than ranks."""

    start: tuple[int, ...]
    shape: tuple[int, ...]

    @property
    def slices(self) -> tuple[slice, ...]:
        """The index that selects this part of the whole tensor."""
        return tuple(slice(at, at + size) for at, size in zip(self.start, self.shape, strict=True))

    @property
    def elements(self) -> int:
        """How many numbers the part holds."""
        return math.prod(self.shape)

    def overlap(self, other: Part) -> Part | None:
        """The elements that are in both parts, or None if there are none."""
        pairs = list(zip(self.slices, other.slices, strict=True))
        start = tuple(max(a.start, b.start) for a, b in pairs)
        shape = tuple(min(a.stop, b.stop) - max(a.start, b.start) for a, b in pairs)
        return Part(start, shape) if all(size > 0 for size in shape) else None

    def within(self, outer: Part) -> Part:
        """This part, counted from the start of a part that contains it."""
        return Part(tuple(a - b for a, b in zip(self.start, outer.start, strict=True)), self.shape)


def is_dtensor(tensor: torch.Tensor) -> TypeGuard[DTensor]:
    """Avoids importing DTensor, which takes a second and is missing from some builds of torch."""
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(tensor, module.DTensor)


def is_wrapper(tensor: torch.Tensor) -> bool:
    """Whether it is a subclass that keeps its values in other tensors, as DTensor does."""
    return hasattr(tensor, "__tensor_flatten__")


def local_tensor(tensor: torch.Tensor) -> torch.Tensor:
    """This rank's memory of a tensor, to read and write in place.

    Looks through a wrapper around one tensor of its own shape and dtype, such as the weights of
    torchao's float8 all-gather.
    """
    local: Any = tensor._local_tensor if is_dtensor(tensor) else tensor
    if is_wrapper(local):
        members = (getattr(local, name) for name in local.__tensor_flatten__()[0])
        form = local.shape, local.dtype
        same = [x for x in members if isinstance(x, torch.Tensor) and (x.shape, x.dtype) == form]
        if len(same) == 1 and type(local).__name__ != "AsyncCollectiveTensor":  # it must be awaited
            return local_tensor(same[0])
    result: torch.Tensor = local.detach()
    return result


def read_local(tensor: torch.Tensor) -> npt.NDArray[np.float32]:
    """This rank's part of a tensor, as a new float32 array."""
    return local_tensor(tensor).to("cpu", torch.float32, copy=True).contiguous().numpy()


def part_of(tensor: torch.Tensor) -> Part:
    """Where `local_tensor(tensor)` is in the whole tensor."""
    if not is_dtensor(tensor):
        return Part((0,) * tensor.ndim, tuple(tensor.shape))
    from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

    shape, start = compute_local_shape_and_global_offset(
        tensor.shape, tensor.device_mesh, tensor.placements
    )
    return Part(tuple(start), tuple(shape))


def part_in_piece(part: Part, piece: LayoutTensor) -> Part:
    """What a rank with this part of a tensor holds of one entry of the layout, within the entry."""
    if piece.rows_of is None:
        return part
    first = part.start[0] - piece.first_row
    start, stop = (min(max(0, row), piece.shape[0]) for row in (first, first + part.shape[0]))
    return Part((start, *part.start[1:]), (stop - start, *part.shape[1:]))


def local_piece(tensor: torch.Tensor, piece: LayoutTensor) -> torch.Tensor:
    """Like `local_tensor`, for one entry of the layout. It may have no rows."""
    if piece.rows_of is None:
        return local_tensor(tensor)
    first = piece.first_row - part_of(tensor).start[0]
    return local_tensor(tensor)[max(0, first) : max(0, first + piece.shape[0])]


def is_first_replica(tensor: torch.Tensor, rank: int) -> bool:
    """Whether this rank of a learner stores its part of a tensor for all that hold the same.

    If a mesh spans only some ranks, each copy of the mesh has a first replica.
    """
    if not is_dtensor(tensor):
        return rank == 0
    coordinates = tensor.device_mesh.get_coordinate()
    return coordinates is not None and not any(
        index and placement.is_replicate()
        for index, placement in zip(coordinates, tensor.placements, strict=True)
    )


def is_tiling(parts: Sequence[Part], shape: tuple[int, ...]) -> bool:
    """Whether these non-empty parts cover every element of a tensor exactly once."""
    whole = Part((0,) * len(shape), shape)
    return (
        sum(part.elements for part in parts) == whole.elements
        and all(part.overlap(whole) == part for part in parts)
        and not any(a.overlap(b) for a, b in itertools.combinations(parts, 2))
    )
