"""The merge rule `median`: the point with the least weighted sum of distances to the deltas.

With Δ_m the delta of learner m, w_m its weight and c_m its clip (`decodiloco.merge.plan`):

    z = argmin Σ w_m ‖c_m Δ_m - z‖

To move this weighted geometric median arbitrarily far takes half of the weight (Pillutla et al.
2022, "Robust Aggregation for Federated Learning"). Each step of Weiszfeld's algorithm is a weighted
mean, z = Σ a_m c_m Δ_m. So one pass computes the dot products of all pairs, the steps need only
those, and a second pass sums.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import numpy as np

from decodiloco.exact import TILE_ELEMENTS, DotSum, Doubles, Floats, to_float32, tree_sum

# A fixed count needs no convergence test. The steps are cheap, since they use only dot products.
WEISZFELD_STEPS = 32
RELATIVE_DISTANCE_MIN = 2.0**-20  # of the longest norm; bounds the pull of a delta close to z

Gram = tuple[tuple[float, ...], ...]


def gram_matrix(deltas: Sequence[Iterator[Floats]], elements: int) -> Gram:
    """The dot products <Δ_j, Δ_m> of all pairs j >= m, with one row per delta j.

    Each iterator yields a delta in tiles of TILE_ELEMENTS, the last one shorter.
    """
    sums = [[DotSum() for _ in range(row + 1)] for row in range(len(deltas))]
    scratch = np.empty(TILE_ELEMENTS)
    with np.errstate(all="ignore"):  # NaN and infinity show in the sums of squares
        for _ in range(0, elements, TILE_ELEMENTS):
            parts = [next(delta) for delta in deltas]
            for row, dots in enumerate(sums):
                for column, dot in enumerate(dots):
                    dot.add_products(parts[row], parts[column], scratch)
    return tuple(tuple(dot.total() for dot in dots) for dots in sums)


def median_scales(
    weights: Sequence[float], clips: Sequence[float], gram: Gram
) -> tuple[float, ...]:
    """The scales s_m = f32(a_m c_m) of the merge Σ s_m Δ_m, after 32 steps from a = w.

    Each step sets a_m ~ w_m / ‖c_m Δ_m - z‖ with Σ a = 1, in float64 with fixed sum trees. If a
    product is not finite, a = w, and the pass that sums finds the faulty delta.
    """
    count = len(weights)
    products = np.zeros((count, count))
    for row in range(count):
        for column in range(row + 1):
            value = clips[row] * clips[column] * gram[row][column]
            products[row, column] = products[column, row] = value
    squares = [float(products[k, k]) for k in range(count)]
    longest = max(squares)
    coefficients = np.array(weights)
    if np.isfinite(products).all() and longest > 0.0:
        least = longest * RELATIVE_DISTANCE_MIN**2
        for _ in range(WEISZFELD_STEPS):
            coefficients = _weiszfeld_step(coefficients, weights, products, squares, least)
    return tuple(to_float32(float(a) * clip) for a, clip in zip(coefficients, clips, strict=True))


def _weiszfeld_step(
    coefficients: Doubles,
    weights: Sequence[float],
    products: Doubles,
    squares: Sequence[float],
    squared_distance_min: float,
) -> Doubles:
    """The next coefficients a, from the distances of the deltas to the current z.

    ‖c_m Δ_m - z‖² = ‖c_m Δ_m‖² - 2 <c_m Δ_m, z> + ‖z‖²
    """
    with_z = np.array([tree_sum(row * coefficients) for row in products])
    z_squares = tree_sum(coefficients * with_z)
    pulls: Doubles = np.array(
        [
            weight / math.sqrt(max(square - 2.0 * float(dot) + z_squares, squared_distance_min))
            for weight, square, dot in zip(weights, squares, with_z, strict=True)
        ]
    )
    return pulls / tree_sum(pulls)
