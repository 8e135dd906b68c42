"""Which deltas of a window are suspect for their direction, and which one is left out.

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
from decodiloco.merge.direction import SUSPECT_FRACTION, Agreement
from decodiloco.merge.limits import WindowLimits
from decodiloco.merge.order import MergeOrder
from decodiloco.merge.outer_steps.isotropic import as_matrices
from decodiloco.merge.plan import median
from decodiloco.rules_versions import rules_of
from streams.value import Value

# One window excludes a delta only if rest - own exceeds chance by this much. Healthy learners with
# different data oppose each other weakly, and stay below it.
HARMFUL_GAP = 0.4
# The delta of a learner with different data has a cosine near zero, which may be slightly negative.
ORTHOGONAL_COSINE_MIN = -0.05
# An orthogonal delta is excused only while its norm per step and its steps are at most this many
# times the usual ones, which limits the harm if it is garbage after all.
USUAL_LENGTH_MAX = 3.0

# A matrix with a shorter side has too few signs to show a pattern. Rows are compared in pairs, so
# the cost grows with the square of their number.
SIDE_MIN, ROWS_MAX = 4, 64
# To look trained, the signs must be correlated this much more than random ones. In a large matrix
# even a negligible pattern would exceed chance.
EXCESS_MIN = 0.25
# They must also exceed chance by this many standard deviations, which matters in a small matrix.
CHANCE_DEVIATIONS = 6.0


class DirectionVerdict(Value):
    """The indices of the suspect deltas (`doubted`), and of the one to exclude.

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
    """A delta is excluded if it opposes the others, or if it is both suspect and distrusted."""
    if (tolerance := order.settings.direction) is None:
        return DirectionVerdict(agreements)
    offers = limits.work.contributions
    doubted = list(direction.find_suspects(agreements, len(offers), order.elements))
    thresholds = [SUSPECT_FRACTION if offer.distrusted else -tolerance for offer in offers]
    for at, agreement in enumerate(agreements):
        if agreement is None or at not in doubted or not rules_of(order.rules).compares_like_work:
            continue
        # A delta that does not oppose the others is cleared if there is an innocent explanation:
        # sparse deltas may have no element in common, or its learner has different data. A
        # threshold of -inf means that it cannot be the outlier.
        if agreement.own >= -tolerance * agreement.rest and (
            not limits.activity.is_dense
            or (_is_only_orthogonal(limits, at, agreement) and looks_trained(at))
        ):
            doubted.remove(at)
            thresholds[at] = -math.inf
        elif not (offers[at].distrusted or _is_harmful(order, agreement)):
            # It stays suspect, so only repeated evidence gets it excluded.
            thresholds[at] = -math.inf
    outlier = direction.find_outlier(agreements, thresholds, order.elements)
    return DirectionVerdict(agreements, tuple(doubted), outlier)


def _is_harmful(order: MergeOrder, agreement: Agreement) -> bool:
    """Whether a delta opposes the others so clearly that one window is evidence enough.

    Vectors alone never are: the gains of a norm rise or fall together, like a single number.
    """
    chance = 2 * direction.CHANCE_DEVIATIONS / math.sqrt(order.elements)
    has_matrix = any(len(each.shape) > 1 for each in order.tensors)
    return has_matrix and agreement.rest - agreement.own > HARMFUL_GAP + chance


def _is_only_orthogonal(limits: WindowLimits, at: int, agreement: Agreement) -> bool:
    """Whether the delta is normal apart from being orthogonal, as with different training data."""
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
