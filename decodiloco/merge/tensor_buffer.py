"""Buffers for the elements of one tensor, written and read tile by tile."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

import numpy as np
import numpy.typing as npt

from decodiloco.exact import TILE_ELEMENTS, Floats


class TensorSink(Protocol):
    """Takes each of a tensor's elements once."""

    elements: int

    def reserve(self, start: int, stop: int) -> Floats:
        """An array to write these elements to; `commit` or `finalize` stores them."""

    def finalize(self, start: int, tile: Floats) -> None:
        """Store an array that `reserve` or `read` returned for `start`, for the last time."""


class TensorBuffer(TensorSink, Protocol):
    """Storage for a tensor's elements, in memory or in a file."""

    def commit(self, start: int, tile: Floats) -> None:
        """Like `finalize`, for elements that will change."""

    def read(self, start: int, stop: int) -> Floats:
        """The committed elements. They may be overwritten and committed or finalized again."""


class ArrayBuffer:
    """An array as a buffer: `reserve` and `read` return views of it."""

    def __init__(self, array: Floats) -> None:
        self._array = array
        self.elements = len(array)

    def reserve(self, start: int, stop: int) -> Floats:
        return self._array[start:stop]

    def commit(self, start: int, tile: Floats) -> None:
        """`tile` is a view of the array already."""

    read = reserve
    finalize = commit


def split_tiles[Scalar: (np.float32, np.uint16)](
    flat: npt.NDArray[Scalar],
) -> Iterator[npt.NDArray[Scalar]]:
    """Yield views of TILE_ELEMENTS, the last one shorter."""
    for start in range(0, len(flat), TILE_ELEMENTS):
        yield flat[start : start + TILE_ELEMENTS]
