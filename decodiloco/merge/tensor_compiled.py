"""Sums the deltas of a tensor and takes the outer step, tile by tile through compiled kernels.

Any number of threads gives the same bits: each tile has its own part of the result and its own
rows in the table of sums. `decodiloco.merge.tensor_numpy` defines the results.

The kernels are imported where they are called: importing this module must not load numba, since a
syncer starts without it (`decodiloco.merge.kernel_loading`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from decodiloco.exact import BLOCK_ELEMENTS, TILE_ELEMENTS, Floats, to_float32, tree_sums
from decodiloco.merge.direction import DirectionSums
from decodiloco.merge.plan import MergePlan, SquareSums
from decodiloco.merge.tensor_buffer import TensorBuffer, TensorSink

if TYPE_CHECKING:
    from decodiloco.merge.compiled import EncodedElements

    type Tile = EncodedElements | Callable[[], EncodedElements]  # or how to decode it

_NO_MOMENTUM = np.empty(0, np.float32)

# One tile in progress and one queued keep a thread busy. More would only hold more input in memory.
PENDING_PER_THREAD = 2


def sum_deltas(
    deltas: Sequence[Iterator[Tile]],
    plan: MergePlan,
    out: TensorBuffer,
    executor: TileExecutor,
    unit_scales: Sequence[float] = (),
    momentum: Iterator[Floats] | None = None,
) -> tuple[SquareSums, DirectionSums | None]:
    """Write Σ scales_m Δ_m to `out`; see `decodiloco.merge.tensor_numpy.sum_deltas`."""
    from decodiloco.merge.compiled import sum_tile

    assert not plan.is_trimmed
    assert momentum is None or len(unit_scales) > 0
    count = len(deltas)
    elements = out.elements
    # The table has a row for each block; `compiled.sum_tile` explains its groups of columns.
    groups = 1 + (len(unit_scales) > 0) + (momentum is not None)
    table = np.empty((-(-elements // BLOCK_ELEMENTS), (count + 1) * groups))
    scales = np.array(plan.scales)
    units = np.array(unit_scales, np.float64)

    def sum_from(start: int, parts: Sequence[Tile], momentum_tile: Floats) -> None:
        tile = out.reserve(start, min(start + TILE_ELEMENTS, elements))
        rows = table[start // BLOCK_ELEMENTS : (start + TILE_ELEMENTS) // BLOCK_ELEMENTS]
        decoded = [part() if callable(part) else part for part in parts]
        sum_tile(decoded, scales, units, momentum_tile, tile, rows)
        out.commit(start, tile)

    for start in range(0, elements, TILE_ELEMENTS):
        parts = [next(delta) for delta in deltas]
        momentum_tile = _NO_MOMENTUM if momentum is None else next(momentum)
        executor.submit(partial(sum_from, start, parts, momentum_tile))
    executor.wait()
    with np.errstate(all="ignore"):  # NaN and infinity show in the sums of squares
        totals = (tree_sums(table) + 0.0).tolist()  # + 0.0 turns -0.0 into 0.0
    sums = SquareSums(totals[count], tuple(totals[:count]))
    if not unit_scales:
        return sums, None
    with_sum = totals[count + 1 : 2 * count + 2]
    with_momentum = totals[2 * count + 2 :]
    return sums, DirectionSums(
        tuple(with_sum[1:]),
        with_sum[0],
        tuple(with_momentum[1:]),
        with_momentum[0] if with_momentum else 0.0,
    )


def apply_outer_step(
    parameter: Iterator[Floats],
    momentum: Iterator[Floats] | None,
    buffers: tuple[TensorSink, TensorBuffer],
    factor: float,
    rates: tuple[float, float],
    executor: TileExecutor,
) -> None:
    """Take the outer step with `factor` times the sum of the deltas as outer gradient.

    `parameter` and `momentum` yield the previous version in tiles of TILE_ELEMENTS (None: zeros).
    `buffers` receive the new parameter and the new momentum; the second one holds the sum of the
    deltas at first. `rates` are lr and mu. Asserts that the result is finite.
    """
    lr, mu = (to_float32(rate) for rate in rates)
    elements = buffers[0].elements
    for start in range(0, elements, TILE_ELEMENTS):
        span = start, min(start + TILE_ELEMENTS, elements)
        before = next(parameter), None if momentum is None else next(momentum)
        executor.submit(partial(_step_tile, before, buffers, span, factor, (lr, mu)))
    executor.wait()


def _step_tile(
    before: tuple[Floats, Floats | None],
    buffers: tuple[TensorSink, TensorBuffer],
    span: tuple[int, int],
    factor: float,
    rates: tuple[float, float],
) -> None:
    """Takes the outer step on the elements in `span`, from the parameter and momentum `before`."""
    from decodiloco.merge.compiled import step_tile

    parameter, momentum = buffers
    stepped = parameter.reserve(*span)
    gradient = momentum.read(*span)
    is_finite = step_tile(*before, gradient, factor, rates, stepped)
    assert is_finite, "parameters are not finite after the outer step"
    parameter.finalize(span[0], stepped)
    momentum.finalize(span[0], gradient)


class TileExecutor:
    """Runs the work on tiles: at once without a pool; with one, at most so many tiles wait."""

    def __init__(self, pool: ThreadPoolExecutor | None = None, threads: int = 0) -> None:
        self._pool = pool
        self._pending_max = PENDING_PER_THREAD * threads
        self._pending: deque[Future[None]] = deque()

    def submit(self, work: Callable[[], None]) -> None:
        """Run the work now or later. A later call raises what it raised in another thread."""
        if self._pool is None:
            work()
            return
        if len(self._pending) >= self._pending_max:
            self._pending.popleft().result()
        self._pending.append(self._pool.submit(work))

    def wait(self) -> None:
        """Wait until all submitted work is done."""
        while self._pending:
            self._pending.popleft().result()
