"""Finds the delta that points elsewhere than the others, from mean cosines.

Every learner counts once, whatever its weight: otherwise one that reports many tokens would set the
direction that all are compared with. Over the whole fragment, for n deltas Δ_m:

    u_m = 1 / ‖Δ_m‖,  S = Σ u_m Δ_m,  cos_jm = u_j u_m <Δ_j, Δ_m>
    own_m  = mean of cos_mj over the others j                = (u_m <Δ_m, S> - 1) / (n - 1)
    rest_m = mean of cos_ij over pairs i, j of the others, from <S, S> in the same way

This takes only S and one dot product per delta, so it is part of the pass that merges.

Under rules 1 the outer momentum is a third vector for two deltas. Rules 2 do not judge two:
healthy learners with different data can oppose each other, and the momentum sides with the last
one.

No threshold on a single merge separates random deltas from honest slow learners; `find_suspects`
names them, and the syncer counts them over several merges (docs/explanation/gates.md).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from decodiloco.exact import (
    BLOCK_ELEMENTS,
    TILE_ELEMENTS,
    DotSum,
    Floats,
    SquareSum,
    ordered_sum,
    to_float32,
)
from decodiloco.merge.plan import MEDIAN_COUNT_MIN
from decodiloco.merge.radial_directional import NORM_MIN
from streams.value import Value

OTHERS_COSINE_MIN = 0.1  # if the others agree less, they show no common direction
# Nor do they within this many standard deviations (1 / √elements) of the cosine of random vectors.
CHANCE_DEVIATIONS = 4.0
# If the outer momentum is one of the others, they must agree more, since momentum overshoots.
MOMENTUM_COSINE_MIN = 0.5
# A delta is suspect if its `own` is below this fraction of `rest`: a random one has about 0.
SUSPECT_FRACTION = 0.05


class Agreement(Value):
    """Mean cosines of a delta with the others (`own`), and of the others among them (`rest`)."""

    own: float
    rest: float


class DirectionSums(Value):
    """Dot products over a tensor or a fragment, with the outer momentum h.

    <Δ_m, S> for each m, <S, S>, <h, Δ_m> for each m, and <h, h>; empty and zero without momentum.
    """

    delta_products: tuple[float, ...]
    sum_squares: float
    momentum_products: tuple[float, ...] = ()
    momentum_squares: float = 0.0


def unit_scales(norms: Sequence[float]) -> tuple[float, ...]:
    """u_m as float32 values; zero for a delta that is too short to have a direction."""
    return tuple(to_float32(1.0 / norm) if norm >= NORM_MIN else 0.0 for norm in norms)


class DirectionSummer:
    """Computes DirectionSums of one tensor, tile by tile.

    S is summed in float64 in the order of the contributions and rounded to float32, so that its
    products are exact.
    """

    def __init__(self, unit_scales: Sequence[float], elements: int, with_momentum: bool) -> None:
        assert all(scale == to_float32(scale) for scale in unit_scales)
        self._unit_scales = tuple(unit_scales)
        size = min(-(-elements // BLOCK_ELEMENTS) * BLOCK_ELEMENTS, TILE_ELEMENTS)
        self._sum, self._scratch = np.empty((2, size))  # `_sum` holds a tile of S
        self._delta_products = [DotSum() for _ in unit_scales]
        self._sum_squares = SquareSum()
        self._momentum_products = [DotSum() for _ in unit_scales] if with_momentum else []
        self._momentum_squares = SquareSum()

    def add_tile(self, parts: Sequence[Floats], momentum: Floats | None) -> None:
        """Add the same tile of every delta, and of the momentum if it takes part."""
        size = len(parts[0])
        total = self._sum[:size]
        scratch = self._scratch
        for index, (part, scale) in enumerate(zip(parts, self._unit_scales, strict=True)):
            if index == 0:
                np.multiply(part, scale, out=total, dtype=np.float64)
            else:
                np.multiply(part, scale, out=scratch[:size], dtype=np.float64)
                np.add(total, scratch[:size], out=total)
        total[...] = total.astype(np.float32)
        self._sum_squares.add(total, scratch)
        for part, product in zip(parts, self._delta_products, strict=True):
            product.add_products(part, total, scratch)
        if momentum is not None:
            self._momentum_squares.add(momentum, scratch)
            for part, product in zip(parts, self._momentum_products, strict=True):
                product.add_products(part, momentum, scratch)

    def total(self) -> DirectionSums:
        """The sums over all tiles."""
        return DirectionSums(
            tuple(product.total() for product in self._delta_products),
            self._sum_squares.total(),
            tuple(product.total() for product in self._momentum_products),
            self._momentum_squares.total(),
        )


def add_tensors(tensors: Sequence[DirectionSums]) -> DirectionSums:
    """The sums of a fragment from those of its tensors, added in order."""
    return DirectionSums(
        tuple(map(ordered_sum, zip(*(sums.delta_products for sums in tensors), strict=True))),
        ordered_sum(sums.sum_squares for sums in tensors),
        tuple(map(ordered_sum, zip(*(sums.momentum_products for sums in tensors), strict=True))),
        ordered_sum(sums.momentum_squares for sums in tensors),
    )


def compute_agreements(
    sums: DirectionSums, unit_scales: Sequence[float], squares: Sequence[float]
) -> tuple[Agreement | None, ...]:
    """One agreement per delta, followed by that of the momentum if it takes part.

    `unit_scales` are u_m and `squares` ‖Δ_m‖² over the fragment. None for a vector without
    direction, and for all if fewer than three have one.
    """
    selves = [scale * scale * square for scale, square in zip(unit_scales, squares, strict=True)]
    owns = [
        scale * product - itself
        for scale, product, itself in zip(unit_scales, sums.delta_products, selves, strict=True)
    ]
    pairs = (sums.sum_squares - ordered_sum(selves)) / 2
    has_direction = [scale > 0.0 for scale in unit_scales]
    if sums.momentum_products and sums.momentum_squares > 0.0:
        norm = math.sqrt(sums.momentum_squares)
        cosines = [
            scale * product / norm
            for scale, product in zip(unit_scales, sums.momentum_products, strict=True)
        ]
        owns = [own + cosine for own, cosine in zip(owns, cosines, strict=True)]
        owns.append(ordered_sum(cosines))
        pairs += owns[-1]
        has_direction.append(True)
    count = sum(has_direction)
    if count < MEDIAN_COUNT_MIN:
        return (None,) * len(owns)
    pairs_of_others = (count - 1) * (count - 2) / 2
    return tuple(
        Agreement(own / (count - 1), (pairs - own) / pairs_of_others) if is_compared else None
        for own, is_compared in zip(owns, has_direction, strict=True)
    )


def find_outlier(
    agreements: Sequence[Agreement | None], limits: Sequence[float], elements: int
) -> int | None:
    """The index of the delta that points elsewhere than the others, or None.

    An outlier has own < limit x rest, while the others agree more than by chance in a fragment of
    `elements` numbers. Of several, the one with the least `own` is returned. `limits` has one value
    per delta; if the momentum is the outlier, no delta is.
    """
    has_momentum = len(agreements) > len(limits)
    rest_min = _others_cosine_min(has_momentum, elements)
    with_momentum = (*limits, max(limits))
    outliers = [
        (agreement.own, index)
        for index, (agreement, limit) in enumerate(zip(agreements, with_momentum, strict=False))
        if agreement is not None and _stands_out(agreement, limit, rest_min)
    ]
    if not outliers:
        return None
    _, index = min(outliers)
    return index if index < len(limits) else None


def find_suspects(
    agreements: Sequence[Agreement | None], deltas: int, elements: int
) -> tuple[int, ...]:
    """The indices of deltas that agree with the others no more than random ones would."""
    has_momentum = len(agreements) > deltas
    rest_min = _others_cosine_min(has_momentum, elements)
    return tuple(
        index
        for index, agreement in enumerate(agreements[:deltas])
        if agreement is not None and _stands_out(agreement, SUSPECT_FRACTION, rest_min)
    )


def _stands_out(agreement: Agreement, limit: float, rest_min: float) -> bool:
    """Whether the others have a common direction, and this vector has less than `limit` of it."""
    return agreement.rest >= rest_min and agreement.own < limit * agreement.rest


def is_exclusion_allowed(deltas: int, left_out: int, with_momentum: bool) -> bool:
    """Whether one more of `deltas` may be left out: those left out stay a minority."""
    return left_out + 1 <= (deltas + left_out + with_momentum - 1) // 2


def _others_cosine_min(with_momentum: bool, elements: int) -> float:
    """The least mean cosine at which the other vectors count as having a common direction."""
    least = max(OTHERS_COSINE_MIN, CHANCE_DEVIATIONS / math.sqrt(elements))
    return max(MOMENTUM_COSINE_MIN, least) if with_momentum else least
