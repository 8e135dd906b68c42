"""Computes and encodes a fragment's delta, anchor minus live parameters, in one pass.

    x = anchor - live + residuals     in float32, in this order
    C(x)                              the payload, and the sum of squares of what it decodes to
    R(x - C(x))                       the new residual; R errs by about a tenth of it with 4 bits

Blocks of BLOCK_ELEMENTS are encoded independently, so neither threads nor ranks change a bit.
`_encode_tile` is the definition; `rotated_kernels.code_differences` gives the same bits.

`active_elements` estimates how many elements of a tensor had a gradient, from its values before and
after. Weight decay only shrinks elements, while a gradient moves about half of them away from zero.
Counts and maxima do not depend on an order, so any sharding gives the same estimate.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
import torch

from decodiloco.exact import BLOCK_ELEMENTS, TILE_ELEMENTS, Doubles, Floats, SquareSum, tree_sum
from decodiloco.learner.machine.residuals import (
    EncodedResidual,
    decode_residual,
    encode_residual,
    residual_codec,
)
from decodiloco.learner.tensors.anchors import HostCopy
from decodiloco.learner.tensors.share import THREAD_ELEMENTS_MIN, split_range
from decodiloco.process.shared_work import run_tasks
from decodiloco.store.blobs import Part
from decodiloco.store.byte_buffer import Bytes, allocate_bytes
from decodiloco.store.formats import codec_loading
from decodiloco.store.formats.codecs import (
    QUANTIZERS,
    byte_range,
    decode,
    encoded_bytes,
    encoded_view,
    tensor_codec,
)
from decodiloco.store.formats.header import parse_header
from decodiloco.store.formats.rotated import BLOCK, Q4, RotatedQuantizer
from decodiloco.store.formats.tensors import PreparedBlob, blob_of_encoded
from streams.value import Value

Shapes = Mapping[str, tuple[int, ...]]

# An element has grown only beyond this factor. Less is rounding, or a learning rate of nearly zero.
ROUNDING = np.float32(1 + 2**-18)
# A gradient grows about half of the elements. A factor above 2 lets a dense one count as all of
# them.
ACTIVE_PER_GROWN = 3
# A tensor is idle if its largest growth is at most this fraction of its largest shrinkage. It is
# not 0, since weight decay that is carried over grows the few elements whose sign a merge has
# changed.
GROWTH_FRACTION_MIN = 1 / 8


class Difference(Value):
    """Flat elements of one tensor, from the start of a block on, and how to encode them."""

    base: torch.Tensor
    live: torch.Tensor
    codec: str
    residuals: Sequence[Part] | None  # of the same elements; None without error feedback


@dataclass(slots=True)
class Encoded:
    """The encoded form of a `Difference`."""

    payload: Bytes
    squares: Doubles  # of each block
    residual: Bytes
    growth: Growth

    @classmethod
    def allocate(cls, elements: int, codec: str, residual: Bytes) -> Encoded:
        """Room for the payload and squares of so many elements, with `residual` as given."""
        return cls(
            allocate_bytes(encoded_bytes(elements, codec)),
            np.empty(-(-elements // BLOCK_ELEMENTS)),
            residual,
            Growth(),
        )


def encode_delta(
    copy: HostCopy,
    codec: str,
    residuals: Sequence[EncodedResidual] | None = None,
    with_activity: bool = False,
    threads: int = 1,
) -> tuple[PreparedBlob, EncodedResidual | None]:
    """Encodes a copy's delta as a blob, whose header carries each tensor's sum of squares.

    Unless `residuals` is None, adds them to the delta and also returns the new residual.
    `with_activity` adds the counts of active elements to the header.
    """
    shapes = {name: tuple(tensor.shape) for name, tensor in copy.live.items()}
    differences = [
        Difference(
            *copy.flat(name),
            tensor_codec(codec, shape),
            None if residuals is None else [residual[name] for residual in residuals],
        )
        for name, shape in shapes.items()
    ]
    encoded = dict(zip(shapes, encode_differences(differences, threads), strict=True))
    blob = delta_blob(shapes, {name: [encoded[name]] for name in shapes}, codec, with_activity)
    if residuals is None:
        return blob, None
    return blob, {name: result.residual.data for name, result in encoded.items()}


def encode_differences(differences: Sequence[Difference], threads: int) -> list[Encoded]:
    """Encodes the differences tile by tile, on up to so many threads."""
    sizes = [_residual_bytes(difference) for difference in differences]
    # Residuals live for a cycle. They get one allocation, since many small long-lived ones would
    # keep each thread's heap from shrinking.
    residuals = allocate_bytes(sum(sizes))
    places = pairwise(accumulate(sizes, initial=0))
    results = [
        Encoded.allocate(len(difference.live), difference.codec, residuals[start:stop])
        for difference, (start, stop) in zip(differences, places, strict=True)
    ]
    tiles = [
        (difference, result, tile)
        for difference, result in zip(differences, results, strict=True)
        for tile in split_range(range(len(difference.live)), TILE_ELEMENTS)
    ]
    elements = sum(len(difference.live) for difference in differences)
    threads = min(threads, elements // THREAD_ELEMENTS_MIN)
    growths = run_tasks([partial(_encode, *arguments) for arguments in tiles], threads)
    for (_, result, _), growth in zip(tiles, growths, strict=True):
        result.growth = add_growth([result.growth, growth])
    return results


def _residual_bytes(difference: Difference) -> int:
    """The size of the new residual, which has no elements without error feedback."""
    elements = 0 if difference.residuals is None else len(difference.live)
    return encoded_bytes(elements, residual_codec(difference.codec))


def delta_blob(
    shapes: Shapes, pieces: Mapping[str, Sequence[Encoded]], codec: str, with_activity: bool
) -> PreparedBlob:
    """Joins encoded pieces into a delta's blob. `pieces` has all of each tensor, in order."""
    encoded = []
    sums = []
    active = []
    for name in sorted(shapes):
        encoded.append((name, [piece.payload.data for piece in pieces[name]]))
        with np.errstate(all="ignore"):
            sums.append(tree_sum(np.concatenate([[], *(piece.squares for piece in pieces[name])])))
        growth = add_growth(piece.growth for piece in pieces[name])
        active.append(active_elements(shapes[name], growth))
    return blob_of_encoded(shapes, encoded, codec, sums, active if with_activity else ())


def movement_of(delta: PreparedBlob) -> float:
    """The root mean square of an encoded delta's active elements; 0 if it has none."""
    header = parse_header(bytes(delta.parts[0]), "a new delta")
    shapes = header.shapes or [entry.shape for entry in header.entries]
    active = sum(header.active or map(math.prod, shapes))
    return math.sqrt(sum(header.squares or ()) / active) if active else 0.0


def _encode(difference: Difference, result: Encoded, tile: range) -> Growth:
    """Encodes one tile of a difference into its place in `result`, and returns its growth.

    It takes the compiled kernel if that is loaded and fits the codec and the tile.
    """
    codec = difference.codec
    held_codec = residual_codec(difference.codec)
    base = _floats(difference.base, tile)
    live = _floats(difference.live, tile)
    held = [residual[byte_range(tile, held_codec)] for residual in difference.residuals or ()]
    out = Encoded(
        result.payload[byte_range(tile, codec)],
        result.squares[tile.start // BLOCK_ELEMENTS : -(-tile.stop // BLOCK_ELEMENTS)],
        result.residual[byte_range(tile, held_codec)],
        Growth(),
    )
    quantizer = QUANTIZERS.get(codec)
    can_fuse = isinstance(quantizer, RotatedQuantizer) and not len(tile) % BLOCK_ELEMENTS
    kernels = codec_loading.codec_kernels_for(len(tile)) if can_fuse else None
    if quantizer and kernels:
        tables = np.frombuffer(held[0] if len(held) == 1 else b"".join(held), np.uint8)
        growth = kernels.code_differences(
            base.reshape(-1, BLOCK),
            live.reshape(-1, BLOCK),
            tables.reshape(-1, Q4.block_bytes),
            quantizer.bits,
            ROUNDING,
            out.payload.reshape(-1, quantizer.block_bytes),
            out.squares,
            out.residual.reshape(-1, Q4.block_bytes),
        )
        return Growth(*growth)
    with np.errstate(all="ignore"):  # the merge detects and records non-finite values
        _encode_tile(base - live, held, codec, out)
    return measure_growth(base, live)


def _floats(flat: torch.Tensor, tile: range) -> Floats:
    """A tile of a flat host tensor, as a float32 array."""
    if flat.dtype == torch.float32:  # a call of torch costs ten times one of numpy
        return flat.numpy()[tile.start : tile.stop]
    return flat[tile.start : tile.stop].float().numpy()


def _encode_tile(values: Floats, residuals: Sequence[Part], codec: str, out: Encoded) -> None:
    """Adds the residuals to `values` in place, and writes payload, squares and new residual."""
    for residual in residuals:
        values += decode_residual(residual, codec, values.size)
    out.payload[:] = encoded_view(values, codec)
    decoded = decode(out.payload.data, codec, values.size)
    squares = SquareSum()
    squares.add(decoded)
    out.squares[:] = squares.of_blocks()
    if out.residual.size:
        out.residual[:] = encode_residual(values - decoded, codec)


class Growth(NamedTuple):
    """How many elements grew in magnitude; the largest gain and the largest loss of magnitude."""

    grown: int = 0
    gain: float = 0.0
    loss: float = 0.0


def measure_growth(base: Floats, live: Floats) -> Growth:
    """The growth from `base` to `live`. Elements that are NaN count as unchanged."""
    with np.errstate(all="ignore"):
        before = np.abs(base)
        change = np.abs(live)
        change -= np.multiply(before, ROUNDING, out=before)
    gain = float(np.fmax.reduce(change, None, initial=0))
    loss = float(np.fmin.reduce(change, None, initial=0))
    return Growth(int(np.count_nonzero(change > 0)), gain, abs(loss))


def add_growth(parts: Iterable[Growth]) -> Growth:
    """The combined growth of several parts of a tensor."""
    grown, gains, losses = zip(Growth(), *parts, strict=True)
    return Growth(sum(grown), max(gains), max(losses))


def active_elements(shape: tuple[int, ...], growth: Growth) -> int:
    """Estimates how many elements of a tensor had a gradient; 0 for an idle tensor.

    A vector is idle or active as a whole, since most of it may well shrink.
    """
    if growth.gain <= GROWTH_FRACTION_MIN * growth.loss:
        return 0
    elements = math.prod(shape)
    return min(elements, ACTIVE_PER_GROWN * growth.grown) if len(shape) > 1 else elements
