"""Which deltas of a window are doubted for their direction, and which one is left out.

`looks_trained` tells a trained delta from a random one without comparing it with any other. The
gradient of a matrix is a sum of outer products, and a few of them dominate. So the signs of its
rows are correlated, whatever the data. All sums are of small integers, and therefore exact.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np

from decodiloco.exact import TILE_ELEMENTS, Floats
from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge import direction
from decodiloco.merge.direction import DOUBT_SHARE, Agreement
from decodiloco.merge.limits import WindowLimits
from decodiloco.merge.order import MergeOrder
from decodiloco.merge.outer_steps.isotropic import as_matrices
from decodiloco.merge.plan import median
from decodiloco.rules_versions import rules_of
from streams.value import Value

HARMFUL_GAP = 0.4  # rest - own, beyond chance; learners with different data stay below it
ORTHOGONAL_COSINE_MIN = -0.05
USUAL_LENGTH_MAX = 3.0  # times the reference for the norm per step, and the median steps

SIDE_MIN, ROWS_MAX = 4, 64
EXCESS_MIN = 0.25  # over the correlation of random signs
CHANCE_DEVIATIONS = 6.0


class DirectionVerdict(Value):
    """`doubted` and `outlier` are indices of deltas.

    Only the worst outlier is named: it lowers the agreement of all others, which are judged again.
    """

    agreements: Sequence[Agreement | None] = ()
    doubted: tuple[int, ...] = ()
    outlier: int | None = None


def judge_directions(
    order: MergeOrder,
    limits: WindowLimits,
    agreements: Sequence[Agreement | None],
    looks_trained: Callable[[int], bool],
) -> DirectionVerdict:
    """A delta must oppose the others to be left out; a distrusted one need only be doubted."""
    if (share := order.settings.direction) is None:
        return DirectionVerdict(agreements)
    offers = limits.work.contributions
    doubted = list(direction.find_suspects(agreements, len(offers), order.elements))
    shares = [DOUBT_SHARE if offer.distrusted else -share for offer in offers]
    for at, agreement in enumerate(agreements):
        if agreement is None or at not in doubted or not rules_of(order.rules).compares_like_work:
            continue
        if agreement.own >= -share * agreement.rest and (
            not limits.activity.is_dense
            or (_is_only_orthogonal(limits, at, agreement) and looks_trained(at))
        ):
            doubted.remove(at)
            shares[at] = -math.inf
        elif not (offers[at].distrusted or _is_harmful(order, agreement)):
            shares[at] = -math.inf
    outlier = direction.find_outlier(agreements, shares, order.elements)
    return DirectionVerdict(agreements, tuple(doubted), outlier)


def _is_harmful(order: MergeOrder, agreement: Agreement) -> bool:
    """Whether a delta opposes the others so clearly that one window is evidence enough.

    Vectors alone never are: the gains of a norm rise or fall together, like a single number.
    """
    chance = 2 * direction.CHANCE_DEVIATIONS / math.sqrt(order.elements)
    has_matrix = any(len(each.shape) > 1 for each in order.tensors)
    return has_matrix and agreement.rest - agreement.own > HARMFUL_GAP + chance


def _is_only_orthogonal(limits: WindowLimits, at: int, agreement: Agreement) -> bool:
    """Whether nothing else speaks against this delta, which may then be of other data."""
    return (
        agreement.own >= ORTHOGONAL_COSINE_MIN
        and not limits.work.contributions[at].distrusted
        and limits.activity.whole[at] > 0
        and limits.window.norms[at] <= USUAL_LENGTH_MAX * limits.window.references()[at]
        and limits.window.steps[at] <= USUAL_LENGTH_MAX * median(limits.window.steps)
    )


def sampled_matrix(tensors: Sequence[LayoutTensor]) -> LayoutTensor | None:
    """The matrix that stands for the fragment; a hidden one, since it has no unused rows."""
    matrices = [
        each
        for each in tensors
        if SIDE_MIN <= _columns(each) <= min(each.elements, TILE_ELEMENTS) // SIDE_MIN
    ]
    return max(matrices, key=lambda each: (each.is_hidden, each.elements), default=None)


def looks_trained(tensor: LayoutTensor, first_tile: Floats) -> bool:
    """Whether the rows agree or disagree in their signs more than by chance."""
    columns = _columns(tensor)
    rows = first_tile[: len(first_tile) // columns * columns].reshape(-1, columns)
    rows = rows.T if len(rows) > columns else rows  # long rows show a weak correlation better
    rows = rows[:: math.ceil(len(rows) / ROWS_MAX)]
    signs = np.sign(rows).astype(np.float64)
    pairs = np.triu_indices(len(signs), 1)
    products, overlaps = (signs @ signs.T)[pairs], (abs(signs) @ abs(signs).T)[pairs]
    bias = signs.sum() / max(1, np.count_nonzero(signs))  # a common offset is no pattern
    products -= np.rint(bias * bias * overlaps)
    # With random signs, a squared product has the mean n and a variance below 2 n², for overlap n.
    chance = CHANCE_DEVIATIONS * math.sqrt(2 * overlaps @ overlaps)
    return bool(products @ products > (1 + EXCESS_MIN) * overlaps.sum() + chance)


def _columns(tensor: LayoutTensor) -> int:
    return as_matrices(tensor.shape)[2]
