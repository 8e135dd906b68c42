"""Computes and encodes a fragment's delta, anchor minus live parameters, one tile at a time."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence

import numpy as np

from decodiloco.exact import TILE_ELEMENTS, SquareSum
from decodiloco.learner.machine.error_feedback import (
    CodedResidual,
    decode_residual,
    encode_residual,
    residual_codec,
)
from decodiloco.learner.tensors.active_elements import Growth, active_elements, measure_growth
from decodiloco.learner.tensors.anchors import HostCopy
from decodiloco.store.blobs import Part
from decodiloco.store.byte_buffer import allocate_bytes
from decodiloco.store.formats.codecs import decode, encoded_bytes, encoded_view, tensor_codec
from decodiloco.store.formats.header import parse_header
from decodiloco.store.formats.tensors import Floats, PreparedBlob, blob_of_encoded

Shapes = Mapping[str, tuple[int, ...]]


def encode_delta(
    copy: HostCopy,
    codec: str,
    residuals: Sequence[CodedResidual] | None = None,
    with_activity: bool = False,
) -> tuple[PreparedBlob, CodedResidual | None]:
    """The delta in the run's codec; its header carries each tensor's sum of squares.

    Unless `residuals` is None, adds them to the delta and also returns the new residual.
    `with_activity` adds the counts of active elements to the header.
    """
    shapes = {name: tuple(tensor.shape) for name, tensor in copy.live.items()}
    growth = {name: [measure_growth(copy, name)] for name in shapes if with_activity}
    return encode_differences(shapes, copy.difference_tiles, codec, residuals, growth)


def encode_differences(
    shapes: Shapes,
    difference: Callable[[str], Floats | Iterator[Floats]],
    codec: str,
    residuals: Sequence[CodedResidual] | None = None,
    growth: Mapping[str, Sequence[Growth]] | None = None,
) -> tuple[PreparedBlob, CodedResidual | None]:
    """Like `encode_delta`, for any delta, such as one that is gathered from several ranks.

    Calls `difference` once for each name, in sorted order, and drops each result before the next.
    A result is the whole tensor, or an iterator over consecutive slabs of it.
    """
    encoded, sums, lost = [], [], {}
    for name, shape in sorted(shapes.items()):
        held = None if residuals is None else [residual[name] for residual in residuals]
        with np.errstate(all="ignore"):  # the merge detects and records non-finite values
            payload, squares, lost[name] = _encode_tensor(
                _tiles(difference(name)), math.prod(shape), tensor_codec(codec, shape), held
            )
        encoded.append((name, payload))
        sums.append(squares)
    active = [active_elements(shapes[name], growth[name]) for name, _ in encoded if growth]
    return blob_of_encoded(
        shapes, encoded, codec, sums, active
    ), None if residuals is None else lost


def movement_of(delta: PreparedBlob) -> float:
    """The root mean square of an encoded delta's active elements; 0 if it has none."""
    header = parse_header(bytes(delta.parts[0]), "a new delta")
    shapes = header.shapes or [entry.shape for entry in header.entries]
    active = sum(header.active or map(math.prod, shapes))
    return math.sqrt(sum(header.squares or ()) / active) if active else 0.0


def _encode_tensor(
    tiles: Iterator[Floats], elements: int, codec: str, residuals: Sequence[Part] | None
) -> tuple[memoryview, float, memoryview]:
    """C(x), its sum of squares, and the residual R(x - C(x)); C is `codec`, R its residuals'.

    x = delta + residuals, added in their order, in float32. R errs by about a tenth of the
    residual's norm with 4 bits, and by less with the other codecs.
    """
    payload = allocate_bytes(encoded_bytes(elements, codec)).data
    held_codec = residual_codec(codec)
    lost = allocate_bytes(0 if residuals is None else encoded_bytes(elements, held_codec)).data
    squares, done = SquareSum(), 0
    for tile in tiles:
        span, held = (
            slice(encoded_bytes(done, each), encoded_bytes(done + tile.size, each))
            for each in (codec, held_codec)
        )
        values = tile
        for residual in residuals or ():
            values = values + decode_residual(residual[held], codec, tile.size)
        payload[span] = encoded_view(values, codec)
        decoded = decode(payload[span], codec, tile.size)
        squares.add(decoded)
        if residuals is not None:
            lost[held] = encode_residual(values - decoded, codec)
        done += tile.size
    assert done == elements, f"a delta of {done} elements for a tensor of {elements}"
    return payload, squares.total(), lost


def _tiles(slabs: Floats | Iterator[Floats]) -> Iterator[Floats]:
    """Every tile but the last holds whole blocks of all codecs and of the sum of squares."""
    rest: Floats = np.empty(0, np.float32)
    for slab in slabs if isinstance(slabs, Iterator) else (slabs,):
        flat = slab.reshape(-1)
        while flat.size >= (missing := TILE_ELEMENTS - rest.size):
            yield np.concatenate([rest, flat[:missing]]) if rest.size else flat[:missing]
            rest, flat = rest[:0], flat[missing:]
        rest = np.concatenate([rest, flat])
        del slab, flat  # before the next slab is allocated
    if rest.size:
        yield rest
