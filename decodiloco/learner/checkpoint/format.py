"""The format of a checkpoint: one raw blob for each rank, of tensors and of notes in msgpack.

Nothing is pickled. Parameters are not in it, since they come from the tape only. Rank 0's notes
describe all optimizers; every rank's notes have its random states.

Schema 2 has for each optimizer its `kind`, the `state` and `shapes` of its parameters by name,
`shared` state of no parameter, and the `counters` of each parameter group. A value is a scalar or

    ["tensor", array name, dtype, whole shape]
    ["sparse", shape, is coalesced, indices, values]
    ["list", values]    ["tuple", values]    ["dict", pairs of key and value]

`omitted` names the first state that has no such form and was left out.

In either schema, `model` has such values for what `ModelState` has found, by name.

The array of a DTensor's shard is named `part/<array name>@<start>+<shape>`, so that a reader finds
its rows from the blobs' headers alone.

Schema 1, which every release reads, is written whenever it can hold everything: one optimizer whose
state is numbers, and plain tensors that are scalars or have their parameter's shape.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy.typing as npt
import torch

from decodiloco.fragments.part import Part

RawArrays = dict[str, npt.NDArray[Any]]
NamedArrays = Iterable[tuple[str, npt.NDArray[Any]]]
Notes = dict[str, Any]  # plain values that describe the state, and name its arrays

MOMENT_PREFIX = "moment/"  # of the arrays that hold optimizer state
MODEL_PREFIX = "moment//"  # state of the model; older builds skip it like unknown moments
PART_PREFIX = "part/"
NOTES = "notes"
# Notes are decoded in memory, and may come from another learner, so their size needs a limit.
NOTES_BYTES_MAX = 16 * 1024 * 1024
NESTING_MAX = 8  # of lists and dicts in an optimizer's state; also stops at a cycle
# A nested dict takes three levels: its tag, its pairs, and a pair. The rest is for the outer
# tables.
NOTES_DEPTH_MAX = 3 * NESTING_MAX + 12
SCALARS = (type(None), bool, int, float, str, bytes)
DTYPES = {
    str(dtype).removeprefix("torch."): dtype
    for dtype in (
        torch.float32,
        torch.float64,
        torch.float16,
        torch.bfloat16,
        torch.int64,
        torch.int32,
        torch.int8,
        torch.uint8,
        torch.bool,
    )
}


def part_name(array_name: str, part: Part) -> str:
    """The name of the array that holds a part of a tensor."""
    start, shape = (",".join(map(str, sizes)) for sizes in (part.start, part.shape))
    return f"{PART_PREFIX}{array_name}@{start}+{shape}"


def parse_part_name(name: str) -> tuple[str, Part]:
    """The inverse of `part_name`. Raises ValueError."""
    array_name, place = name.removeprefix(PART_PREFIX).rsplit("@", 1)
    start, shape = (tuple(map(int, text.split(","))) if text else () for text in place.split("+"))
    return array_name, Part(start, shape)


def to_schema_1(optimizers: Sequence[Notes]) -> Notes | None:
    """The notes of unsharded optimizers in schema 1, or None if that would lose something."""
    if len(optimizers) != 1:
        return None
    if optimizers[0]["shared"] or any(optimizers[0]["counters"]):
        return None
    (notes,) = optimizers
    tensors: Notes = {}
    numbers: Notes = {}
    for name, fields in notes["state"].items():
        for key, value in fields.items():
            match value:
                case int() | float():
                    numbers.setdefault(name, {})[key] = value
                case ["tensor", _, _, shape] if shape in ((), notes["shapes"][name]):
                    tensors.setdefault(name, {})[key] = value[1:]
                case _:
                    return None
    return {"schema": 1, "optimizer": notes["kind"], "tensors": tensors, "numbers": numbers}


def from_schema_1(notes: Notes, parameters: Mapping[str, torch.Tensor]) -> Notes:
    """Converts notes of schema 1 to an optimizer's notes in schema 2.

    Schema 1 has no parameter shapes, so the moments must fit those of `parameters`.
    """
    state: Notes = {}
    for name, fields in notes["tensors"].items():
        whole = tuple(parameters[name].shape)
        # Adafactor's factored moments are the exception: they have one row or one column.
        factors = {"row_var": (*whole[:-1], 1), "col_var": (*whole[:-2], 1, *whole[-1:])}
        for key, (array_name, dtype, shape) in fields.items():
            if shape not in ((), factors.get(key, whole)):
                raise ValueError(f"{name}: {key} has shape {shape}")
            state.setdefault(name, {})[key] = ("tensor", array_name, dtype, shape)
    for name, fields in notes["numbers"].items():
        if not all(isinstance(number, (int, float)) for number in fields.values()):
            raise TypeError(f"{name}: a moment that is neither a tensor nor a number")
        state.setdefault(name, {}).update(fields)
    if notes["optimizer"] == "LBFGS" and notes["tensors"]:
        raise ValueError("it lacks the history of LBFGS")
    shapes = {name: tuple(parameters[name].shape) for name in state}
    return {"state": state, "shapes": shapes, "shared": {}, "counters": ()}
