"""Decides which deltas of a merge are suspect for their direction, and which one is left out.

A delta is suspect if it agrees with the others no more than a random one would. It is merged, but
counts against its learner; see `Contribution.distrusted`.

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
SIDE_MIN = 4
ROWS_MAX = 64
# To look trained, the signs must be correlated this much more than random ones. In a large matrix
# even a negligible pattern would exceed chance.
EXCESS_MIN = 0.25
# They must also exceed chance by this many standard deviations, which matters in a small matrix.
CHANCE_DEVIATIONS = 6.0


class DirectionVerdict(Value):
    """The indices of the suspect deltas, and of the one to exclude.

    Only the worst outlier is named: it lowers the agreement of all others, which are judged again.
    """

    agreements: Sequence[Agreement | None] = ()
    suspects: tuple[int, ...] = ()
    outlier: int | None = None


def judge_directions(
    order: MergeOrder,
    limits: WindowLimits,
    agreements: Sequence[Agreement | None],
    looks_trained: Callable[[int], bool],
) -> DirectionVerdict:
    """Names the suspect deltas, and the one to exclude.

    A delta is excluded if it opposes the others, or if it is both suspect and distrusted.
    """
    tolerance = order.settings.direction
    if tolerance is None:
        return DirectionVerdict(agreements)
    contributions = limits.work.contributions
    suspects = list(direction.find_suspects(agreements, len(contributions), order.elements))
    # A delta is an outlier if own < threshold · rest, so one with -inf cannot be.
    thresholds = [SUSPECT_FRACTION if delta.distrusted else -tolerance for delta in contributions]

    def has_innocent_cause(index: int, agreement: Agreement) -> bool:
        """Sparse deltas may have no element in common, or its learner has different data."""
        if not limits.activity.is_dense:
            return True
        return _is_only_orthogonal(limits, index, agreement) and looks_trained(index)

    reviewed = tuple(suspects) if rules_of(order.rules).compares_like_work else ()
    for index in reviewed:
        agreement = agreements[index]
        assert agreement is not None, "a suspect delta was compared"
        is_tolerated = agreement.own >= -tolerance * agreement.rest
        if is_tolerated and has_innocent_cause(index, agreement):
            suspects.remove(index)
            thresholds[index] = -math.inf
        elif not (contributions[index].distrusted or _is_harmful(order, agreement)):
            # It stays suspect, so only repeated evidence gets it excluded.
            thresholds[index] = -math.inf
    outlier = direction.find_outlier(agreements, thresholds, order.elements)
    return DirectionVerdict(agreements, tuple(suspects), outlier)


def _is_harmful(order: MergeOrder, agreement: Agreement) -> bool:
    """Whether a delta opposes the others so clearly that one window is evidence enough.

    Vectors alone never are: the gains of a norm rise or fall together, like a single number.
    """
    chance = 2 * direction.CHANCE_DEVIATIONS / math.sqrt(order.elements)
    has_matrix = any(len(tensor.shape) > 1 for tensor in order.tensors)
    return has_matrix and agreement.rest - agreement.own > HARMFUL_GAP + chance


def _is_only_orthogonal(limits: WindowLimits, index: int, agreement: Agreement) -> bool:
    """Whether the delta is normal apart from being orthogonal, as with different training data."""
    return (
        agreement.own >= ORTHOGONAL_COSINE_MIN
        and not limits.work.contributions[index].distrusted
        and limits.activity.whole[index] > 0
        and limits.window.norms[index] <= USUAL_LENGTH_MAX * limits.window.references()[index]
        and limits.window.steps[index] <= USUAL_LENGTH_MAX * median(limits.window.steps)
    )


def sampled_matrix(tensors: Sequence[LayoutTensor]) -> LayoutTensor | None:
    """The matrix to test with `looks_trained`: the largest, and a hidden one if there is any.

    A hidden matrix has no unused rows.
    """
    matrices = [
        tensor
        for tensor in tensors
        if SIDE_MIN <= _columns(tensor) <= min(tensor.elements, TILE_ELEMENTS) // SIDE_MIN
    ]
    return max(matrices, key=lambda tensor: (tensor.is_hidden, tensor.elements), default=None)


def looks_trained(tensor: LayoutTensor, first_tile: Floats) -> bool:
    """Whether the rows agree or disagree in their signs more than by chance."""
    columns = _columns(tensor)
    rows = first_tile[: len(first_tile) // columns * columns].reshape(-1, columns)
    rows = rows.T if len(rows) > columns else rows  # long rows show a weak correlation better
    rows = rows[:: math.ceil(len(rows) / ROWS_MAX)]
    signs = np.sign(rows).astype(np.float64)
    pairs = np.triu_indices(len(signs), 1)
    products = (signs @ signs.T)[pairs]
    overlaps = (abs(signs) @ abs(signs).T)[pairs]
    bias = signs.sum() / max(1, int(np.count_nonzero(signs)))  # a common offset is no pattern
    products -= np.rint(bias * bias * overlaps)
    # With random signs, a squared product has the mean n and a variance below 2 n², for overlap n.
    chance = CHANCE_DEVIATIONS * math.sqrt(2 * overlaps @ overlaps)
    return bool(products @ products > (1 + EXCESS_MIN) * overlaps.sum() + chance)


def _columns(tensor: LayoutTensor) -> int:
    return as_matrices(tensor.shape)[2]
