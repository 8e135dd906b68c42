"""Sums the deltas of a tensor and takes the outer step in numpy: the definition of merge v1.

`decodiloco.merge.tensor_compiled` has the same functions in compiled code, with the same results
bit for bit. The rule `trimmed` exists only here.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from decodiloco.merge.direction import DirectionSummer, DirectionSums
from decodiloco.merge.exact import TILE_ELEMENTS, Floats, SquareSum, WeightedSum
from decodiloco.merge.outer import outer_step_tile, rescale
from decodiloco.merge.plan import MergePlan, SquareSums
from decodiloco.merge.tensor_buffer import TensorBuffer
from decodiloco.merge.trimmed import TrimmedSum


def sum_deltas(
    deltas: Sequence[Iterator[Floats]],
    plan: MergePlan,
    out: TensorBuffer,
    unit_scales: Sequence[float] = (),
    momentum: Iterator[Floats] | None = None,
) -> tuple[SquareSums, DirectionSums | None]:
    """Write Σ scales_m Δ_m to `out`, in one pass.

    `deltas` and `momentum` yield tiles of TILE_ELEMENTS, the last one shorter. With `unit_scales`
    (one per delta) the deltas' directions are compared, too: with each other and with `momentum`.
    """
    elements = out.elements
    weighted: WeightedSum | TrimmedSum = (
        TrimmedSum(plan.scales, plan.clips)
        if plan.is_trimmed
        else WeightedSum(plan.scales, elements)
    )
    result_squares, delta_squares = SquareSum(), [SquareSum() for _ in deltas]
    direction = None
    if unit_scales:
        direction = DirectionSummer(unit_scales, elements, momentum is not None)
    with np.errstate(all="ignore"):  # NaN and infinity show in the sums of squares
        for start in range(0, elements, TILE_ELEMENTS):
            tile = out.reserve(start, min(start + TILE_ELEMENTS, elements))
            parts = [next(delta) for delta in deltas]
            weighted.sum_tile(parts, delta_squares, tile)
            if direction is not None:
                direction.add_tile(parts, None if momentum is None else next(momentum))
            result_squares.add(tile)
            out.commit(start, tile)
    sums = SquareSums(result_squares.total(), tuple(each.total() for each in delta_squares))
    return sums, None if direction is None else direction.total()


def apply_outer_step(
    parameter: Iterator[Floats],
    momentum: Iterator[Floats] | None,
    buffers: tuple[TensorBuffer, TensorBuffer],
    factor: float,
    rates: tuple[float, float],
) -> None:
    """Take the outer step; see `decodiloco.merge.tensor_compiled.apply_outer_step`."""
    new_parameter, new_momentum = buffers
    for start in range(0, new_parameter.elements, TILE_ELEMENTS):
        stop = min(start + TILE_ELEMENTS, new_parameter.elements)
        gradient, stepped = new_momentum.read(start, stop), new_parameter.reserve(start, stop)
        before = None if momentum is None else next(momentum)
        stepped[...], gradient[...] = outer_step_tile(
            next(parameter), before, rescale(gradient, factor), *rates
        )
        assert np.isfinite(stepped).all(), "parameters are not finite after the outer step"
        new_parameter.finalize(start, stepped)
        new_momentum.finalize(start, gradient)
