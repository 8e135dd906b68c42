"""Which deltas of a window are doubted for their direction, and which one is left out."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from decodiloco.merge import direction
from decodiloco.merge.direction import DOUBT_SHARE, Agreement
from decodiloco.merge.limits import WindowLimits
from decodiloco.merge.order import MergeOrder
from decodiloco.merge.plan import median
from decodiloco.rules_versions import rules_of

HARMFUL_GAP = 0.4  # rest - own, beyond chance; learners with different data stay below it
ORTHOGONAL_COSINE_MIN = -0.05
USUAL_LENGTH_MAX = 3.0  # times the reference for the norm per step, and the median steps


@dataclass(frozen=True, slots=True)
class DirectionVerdict:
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
    doubted = list(direction.find_doubted(agreements, len(offers), order.elements))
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
