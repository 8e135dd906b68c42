"""Sums the deltas of a tensor and takes the outer step in numpy: the definition of merge v1.

`decodiloco.merge.tensor_compiled` has the same functions in compiled code, with the same results
bit for bit. The rule `trimmed` exists only here.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from decodiloco.exact import (
    BLOCK_ELEMENTS,
    TILE_ELEMENTS,
    Floats,
    SquareSum,
    WeightedSum,
    to_float32,
)
from decodiloco.merge.direction import DirectionSummer, DirectionSums
from decodiloco.merge.outer import outer_step_tile, rescale
from decodiloco.merge.plan import MergePlan, SquareSums
from decodiloco.merge.tensor_buffer import TensorBuffer, TensorSink

TABLE_ELEMENTS = 64 * BLOCK_ELEMENTS  # values that are sorted at once, over all contributions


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
    weighted: WeightedSum | TrimmedSum
    if plan.is_trimmed:
        weighted = TrimmedSum(plan.scales, plan.clips)
    else:
        weighted = WeightedSum(plan.scales, elements)
    result_squares = SquareSum()
    delta_squares = [SquareSum() for _ in deltas]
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
    sums = SquareSums(result_squares.total(), tuple(squares.total() for squares in delta_squares))
    return sums, None if direction is None else direction.total()


def apply_outer_step(
    parameter: Iterator[Floats],
    momentum: Iterator[Floats] | None,
    buffers: tuple[TensorSink, TensorBuffer],
    factor: float,
    rates: tuple[float, float],
) -> None:
    """Take the outer step; see `decodiloco.merge.tensor_compiled.apply_outer_step`."""
    new_parameter, new_momentum = buffers
    for start in range(0, new_parameter.elements, TILE_ELEMENTS):
        stop = min(start + TILE_ELEMENTS, new_parameter.elements)
        gradient = new_momentum.read(start, stop)
        stepped = new_parameter.reserve(start, stop)
        before = None if momentum is None else next(momentum)
        stepped[...], gradient[...] = outer_step_tile(
            next(parameter), before, rescale(gradient, factor), *rates
        )
        assert np.isfinite(stepped).all(), "parameters are not finite after the outer step"
        new_parameter.finalize(start, stepped)
        new_momentum.finalize(start, gradient)


def trimmed_count(deltas: int) -> int:
    """How many values are left out at each end: 0 for one or two deltas, 1 for three to six."""
    return (deltas + 1) // 4


class TrimmedSum:
    """The trimmed mean of contributions, tile by tile.

    For each coordinate v_m = f32(c_m x_m) are sorted, ties in the order of the contributions; the
    result is f32(Σ w_m v_m / Σ w_m) over the middle ones in that order, with exact products in
    float64. w_m and c_m are float32 values.

    Coordinate-wise trimmed mean with weights (Yin et al. 2018, "Byzantine-Robust Distributed
    Learning").

    Of n deltas, the t = (n + 1) // 4 smallest and the t largest values of each coordinate are left
    out, whatever their weight, and the rest is averaged by weight. So with up to t arbitrary
    deltas, each result lies between the smallest and the largest value of the others.
    """

    __slots__ = ("_clips", "_columns", "_scratch", "_weights")

    def __init__(self, weights: Sequence[float], clips: Sequence[float]) -> None:
        assert weights and all(weight == to_float32(weight) for weight in weights)
        self._weights = np.array(weights)
        self._clips = tuple(to_float32(clip) for clip in clips)
        # Coordinates that are sorted at once.
        self._columns = max(1, TABLE_ELEMENTS // len(weights))
        self._scratch = np.empty(TILE_ELEMENTS)

    def sum_tile(self, parts: Sequence[Floats], squares: Sequence[SquareSum], out: Floats) -> None:
        """Write the trimmed mean of `parts` to `out`; add each part to its sum of squares."""
        for part, square_sum in zip(parts, squares, strict=True):
            square_sum.add(part, self._scratch)
        for start in range(0, len(out), self._columns):
            columns = slice(start, start + self._columns)
            out[columns] = self._trimmed_mean([part[columns] for part in parts])

    def _trimmed_mean(self, parts: Sequence[Floats]) -> Floats:
        """The result for a range of coordinates; zero where the middle values have no weight."""
        table = np.array(
            [
                part if clip == 1.0 else np.multiply(part, clip, dtype=np.float64)
                for part, clip in zip(parts, self._clips, strict=True)
            ],
            dtype=np.float32,
        )
        order = np.argsort(table, axis=0, kind="stable")
        values = np.take_along_axis(table, order, axis=0)
        trimmed = trimmed_count(len(parts))
        total, total_weight = np.zeros((2, table.shape[1]))
        for rank in range(trimmed, len(parts) - trimmed):
            weights = self._weights[order[rank]]
            np.add(total, np.multiply(weights, values[rank], dtype=np.float64), out=total)
            np.add(total_weight, weights, out=total_weight)
        is_weighted = total_weight > 0.0
        np.divide(total, total_weight, out=total, where=is_weighted)
        return np.where(is_weighted, total, 0.0).astype(np.float32)
