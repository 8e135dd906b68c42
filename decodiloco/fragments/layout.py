"""The layout of a run: each trained tensor, its fragment and its merge rule. Needs no torch."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from functools import cached_property
from types import EllipsisType
from typing import Annotated, Any, Literal, NamedTuple

import numpy as np
from blake3 import blake3
from pydantic import Field, StringConstraints, model_validator

from decodiloco.exact import Floats
from streams.codec import pack
from streams.event_parts import EventPart

TENSORS_MAX = 100_000

Dtype = Literal["float32", "bfloat16", "float16"]
TensorName = Annotated[str, StringConstraints(min_length=1, max_length=300)]


class UntrainedTensor(NamedTuple):
    """A frozen parameter or a buffer, with the checksums of `fragments.untrained`.

    `rounded` is that of the values in bfloat16. Both are None for a tensor on the meta device.
    `quantization` is the record of `fragments.untrained`, which is compared in their place.
    """

    name: str
    shape: tuple[int, ...]
    dtype: str
    is_buffer: bool
    checksum: int | None
    rounded: int | None
    quantization: str = ""


class LayoutTensor(EventPart):
    """One trained tensor: its shape and dtype in the model, its fragment and rule in the run.

    `dtype` is that of the live parameter; deltas and merged fragments are float32 always.
    `aliases` are further names of the same memory (tied weights). `is_hidden` marks weights of
    several axes that are neither embedding nor head, unless the run has the paper's outer step.

    A tensor that is split has one entry for each piece. A piece is the rows of the model's tensor
    `rows_of` from `first_row` on; blobs and merges treat it like any other tensor.
    """

    name: TensorName
    shape: tuple[Annotated[int, Field(ge=1)], ...]
    dtype: Dtype
    fragment: Annotated[int, Field(ge=0)]
    rule: Literal["radial", "mean", "trimmed", "median"]
    aliases: tuple[TensorName, ...] = ()
    rows_of: TensorName | None = None
    first_row: Annotated[int, Field(ge=0)] = 0
    is_hidden: bool = False

    @property
    def model_name(self) -> str:
        """The name of the model's tensor that this is, or is a piece of."""
        return self.rows_of or self.name

    @property
    def rows(self) -> slice | EllipsisType:
        """The index that selects this from the model's tensor."""
        return slice(self.first_row, self.first_row + self.shape[0]) if self.rows_of else ...

    @property
    def elements(self) -> int:
        """How many numbers the tensor holds."""
        return math.prod(self.shape)


class Layout(EventPart):
    """All trained tensors, sorted by name, split into `fragments` fragments, none of them empty."""

    fragments: Annotated[int, Field(ge=1)]
    tensors: Annotated[tuple[LayoutTensor, ...], Field(min_length=1, max_length=TENSORS_MAX)]

    @model_validator(mode="after")
    def _validate(self) -> Layout:
        names = [tensor.name for tensor in self.tensors]
        if names != sorted(set(names)):
            raise ValueError("tensors must be sorted by name, each once")
        if {tensor.fragment for tensor in self.tensors} != set(range(self.fragments)):
            raise ValueError("every fragment must hold a tensor, and every tensor a fragment")
        for name, pieces in self._by_model_name.items():
            if not _is_one_tensor(pieces):
                raise ValueError(f"the pieces of {name} must be its rows, in order of fragments")
        return self

    @cached_property
    def model_tensors(self) -> tuple[LayoutTensor, ...]:
        """The tensors as the model has them, sorted by name, each with its first fragment."""
        return tuple(_joined(self.pieces_of(name)) for name in sorted(self._by_model_name))

    def pieces_of(self, name: str) -> tuple[LayoutTensor, ...]:
        """The entries of a model's tensor, in the order of its rows; one if it is not split."""
        return tuple(self._by_model_name[name])

    def join(self, arrays: Iterable[tuple[str, Floats]]) -> dict[str, Floats]:
        """The model's tensors, from the arrays of all entries by name."""
        found, joined = dict(arrays), {}
        for name in self._by_model_name:
            pieces = [found.pop(piece.name) for piece in self.pieces_of(name)]
            joined[name] = pieces[0] if len(pieces) == 1 else np.concatenate(pieces)
        return joined

    @cached_property
    def _by_model_name(self) -> dict[str, list[LayoutTensor]]:
        groups: dict[str, list[LayoutTensor]] = {}
        for tensor in sorted(self.tensors, key=lambda tensor: tensor.fragment):
            groups.setdefault(tensor.model_name, []).append(tensor)
        return groups

    def tensors_of(self, fragment: int) -> tuple[LayoutTensor, ...]:
        """The tensors of one fragment, sorted by name; empty for an index out of range."""
        return self._by_fragment[fragment] if 0 <= fragment < self.fragments else ()

    @cached_property
    def _by_fragment(self) -> tuple[tuple[LayoutTensor, ...], ...]:
        """Cached: a large model has thousands of tensors, and every offer needs this."""
        groups: list[list[LayoutTensor]] = [[] for _ in range(self.fragments)]
        for tensor in self.tensors:
            groups[tensor.fragment].append(tensor)
        return tuple(map(tuple, groups))

    @cached_property
    def shape_counts(self) -> Counter[tuple[int, ...]]:
        """How many entries have each shape; even a large model has few shapes."""
        return Counter(tensor.shape for tensor in self.tensors)

    @cached_property
    def total_elements(self) -> int:
        return sum(tensor.elements for tensor in self.tensors)

    def elements(self, fragment: int) -> int:
        """How many numbers one fragment holds."""
        return sum(tensor.elements for tensor in self.tensors_of(fragment))

    @property
    def digest(self) -> bytes:
        """blake3 of the canonical msgpack of the layout: equal models give equal digests."""
        return blake3(pack(self.as_plain())).digest()

    def as_plain(self) -> dict[str, Any]:
        """The layout as stored in the run's opening. Fields that older runs lack are optional."""
        plain = self.model_dump()
        for tensor in plain["tensors"]:
            if tensor["rows_of"] is None:
                del tensor["rows_of"], tensor["first_row"]
            if not tensor["is_hidden"]:
                del tensor["is_hidden"]
        return plain


def _is_one_tensor(pieces: list[LayoutTensor]) -> bool:
    first, row = pieces[0], 0
    if len(pieces) == 1 and first.rows_of is None:
        return first.first_row == 0
    for piece in pieces:
        is_alike = (piece.shape[1:], piece.dtype) == (first.shape[1:], first.dtype)
        if not (piece.rows_of and piece.shape and is_alike and piece.first_row == row):
            return False
        row += piece.shape[0]
    return True


def _joined(pieces: tuple[LayoutTensor, ...]) -> LayoutTensor:
    first = pieces[0]
    if first.rows_of is None:
        return first
    shape = (sum(piece.shape[0] for piece in pieces), *first.shape[1:])
    return first.model_copy(update={"name": first.rows_of, "shape": shape, "rows_of": None})
