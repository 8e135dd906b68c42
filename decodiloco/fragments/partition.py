"""Fits the number of fragments and assigns tensors to them (paper section C). Needs no torch."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, cycle

from decodiloco.config import RunConfig
from decodiloco.errors import ConfigInvalid
from decodiloco.fragments.layout import Dtype, Layout, LayoutTensor

SPLIT_ELEMENTS_MIN = 2**18  # smaller tensors hold up no line: 139 kB in 4 bits
SPLIT_NAME_LENGTH_MAX = 260  # leaves room for the rows in the name of a piece
UNEVEN_MAX = 1.1  # a whole tensor may fill a fragment to this multiple of the mean


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """A trained tensor before it is assigned to a fragment."""

    name: str
    shape: tuple[int, ...]
    dtype: Dtype
    is_embedding: bool = False
    aliases: tuple[str, ...] = ()
    is_head: bool = False

    @property
    def elements(self) -> int:
        """How many numbers the tensor holds."""
        return math.prod(self.shape)


def partition(
    specs: Sequence[TensorSpec], run: RunConfig, split_elements_min: int = SPLIT_ELEMENTS_MIN
) -> Layout:
    """Gives each tensor a fragment and a merge rule, independently of the order of `specs`.

    With the partition `balanced`, large tensors are split by rows where that evens the fragments.
    Raises ConfigInvalid, naming the maximum, if `run.fragments` would leave a fragment empty.
    """
    if run.fragments > (maximum := _fragments_max(specs, run.partition)):
        raise ConfigInvalid(
            f"run.fragments = {run.fragments}: with partition {run.partition!r} this model gives "
            f"at most {maximum}; set run.fragments to {maximum} or less"
        )
    ordered = sorted(specs, key=lambda spec: spec.name)
    if run.partition == "balanced":
        fragments = _balanced(ordered, run.fragments)
    else:
        fragments = _strided(ordered, run.fragments, by_tensor=run.partition == "tensor")
    tensors = [_entry(spec, fragments[spec.name], run) for spec in ordered]
    if run.partition == "balanced":
        split = _split(ordered, run, split_elements_min)
        # A tensor of a few long rows cannot fill all the fragments that were left for it.
        sizes = _sizes(split, run.fragments)
        if min(sizes) and max(sizes) < max(_sizes(tensors, run.fragments)):
            tensors = sorted(split, key=lambda tensor: tensor.name)
    has_only_tables = all(spec.is_embedding for spec in specs if len(spec.shape) > 1)
    if has_only_tables and run.divides_batch and run.outer.marks_hidden_matrices:
        # A matrix factorization. Unless it is flattened, its weak factors grow too slowly.
        tensors = [each.model_copy(update={"is_hidden": len(each.shape) > 1}) for each in tensors]
    return Layout(fragments=run.fragments, tensors=tuple(tensors))


def _entry(spec: TensorSpec, fragment: int, run: RunConfig) -> LayoutTensor:
    is_hidden = len(spec.shape) > 1 and not (spec.is_embedding or spec.is_head)
    return LayoutTensor(
        name=spec.name,
        shape=spec.shape,
        dtype=spec.dtype,
        fragment=fragment,
        rule=run.merge.embedding_rule if spec.is_embedding else run.merge.rule,
        aliases=spec.aliases,
        is_hidden=is_hidden and run.outer.marks_hidden_matrices,
    )


def _sizes(tensors: Sequence[LayoutTensor], fragments: int) -> list[int]:
    sizes = [0] * fragments
    for tensor in tensors:
        sizes[tensor.fragment] += tensor.elements
    return sizes


def _split(specs: Sequence[TensorSpec], run: RunConfig, elements_min: int) -> list[LayoutTensor]:
    """Like `_balanced`, but large tensors that do not fit are set aside, and then fill the room."""
    size_max = UNEVEN_MAX * sum(spec.elements for spec in specs) / run.fragments
    sizes, tensors, aside = [0] * run.fragments, [], []
    for spec in sorted(specs, key=lambda spec: (-spec.elements, spec.name)):
        smallest = sizes.index(min(sizes))
        may_split = spec.elements >= elements_min and len(spec.name) <= SPLIT_NAME_LENGTH_MAX
        if may_split and spec.shape and sizes[smallest] + spec.elements > size_max:
            aside.append(spec)
        else:
            tensors.append(_entry(spec, smallest, run))
            sizes[smallest] += spec.elements
    # The tensors that were set aside lie end to end; each fragment takes them up to its `end`.
    ends, start = _fill_ends(sizes, sum(spec.elements for spec in aside)), 0
    for spec in aside:
        rows, first = spec.shape[0], 0
        for fragment, end in enumerate(ends):
            stop = min(rows, round((end - start) * rows / spec.elements))
            if stop > first:
                tensors.append(_piece(_entry(spec, fragment, run), first, stop))
                first = stop
        start += spec.elements
    return tensors


def _fill_ends(sizes: Sequence[int], elements: int) -> list[int]:
    """Running totals of what each fragment gets when `elements` raise the smallest to one level."""
    lowest = accumulate(sorted(sizes))
    level = min(-(-(elements + total) // count) for count, total in enumerate(lowest, 1))
    return list(accumulate(max(0, level - size) for size in sizes))


def _piece(whole: LayoutTensor, first: int, stop: int) -> LayoutTensor:
    if stop - first == whole.shape[0]:
        return whole
    name, shape = f"{whole.name}[{first}:{stop}]", (stop - first, *whole.shape[1:])
    return whole.model_copy(
        update={"name": name, "shape": shape, "rows_of": whole.name, "first_row": first}
    )


def layer_of(name: str) -> tuple[str, int] | None:
    """The layer that a tensor belongs to, by its name: `blocks.3.mlp.0.weight` -> (blocks, 3).

    The first part that is a number counts; None for a tensor outside all layers.
    """
    parts = name.split(".")
    for index, part in enumerate(parts):
        if part.isascii() and part.isdigit():
            return ".".join(parts[:index]), int(part)
    return None


def _balanced(specs: Sequence[TensorSpec], fragments: int) -> dict[str, int]:
    """Largest first, each into the smallest fragment (the paper's choice).

    Size is counted in elements, because every tensor uses the same codec.
    """
    sizes = [0] * fragments
    assigned: dict[str, int] = {}
    for spec in sorted(specs, key=lambda spec: (-spec.elements, spec.name)):
        smallest = min(range(fragments), key=lambda fragment: (sizes[fragment], fragment))
        assigned[spec.name] = smallest
        sizes[smallest] += spec.elements
    return assigned


def _strided(specs: Sequence[TensorSpec], fragments: int, by_tensor: bool) -> dict[str, int]:
    """Fragment 0 holds what is outside all layers; layers or tensors go to the others by stride.

    Layers are sorted by the name of their list and then their index in it.
    """
    units = {
        spec.name: (layer, spec.name if by_tensor else "")
        for spec in specs
        if (layer := layer_of(spec.name)) is not None
    }
    first = 1 if len(units) < len(specs) and fragments > 1 else 0
    assigned = dict(zip(sorted(set(units.values())), cycle(range(first, fragments))))
    return {spec.name: assigned[units[spec.name]] if spec.name in units else 0 for spec in specs}


def with_fitted_fragments(run: RunConfig, specs: Sequence[TensorSpec]) -> RunConfig:
    """The settings with no more fragments than the model allows, unless they give the number."""
    maximum = _fragments_max(specs, run.partition)
    if "fragments" in run.model_fields_set or run.fragments <= maximum:
        return run
    return run.model_copy(update={"fragments": maximum})


def _fragments_max(specs: Sequence[TensorSpec], partition: str) -> int:
    if partition == "balanced":
        return len(specs)
    layers = [layer_of(spec.name) for spec in specs]  # all with None share one fragment
    if partition == "layer":
        return len(set(layers))
    return len(layers) - layers.count(None) + (None in layers)
