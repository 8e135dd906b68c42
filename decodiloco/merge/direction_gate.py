"""Which deltas of a window are doubted for their direction, and which one is left out."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from decodiloco.merge import direction
from decodiloco.merge.direction import DOUBT_SHARE, Agreement
from decodiloco.merge.order import Contribution, MergeOrder
from decodiloco.rules_versions import rules_of

ORTHOGONAL_COSINE_MIN = -0.05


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
    offers: Sequence[Contribution],
    agreements: Sequence[Agreement | None],
    may_be_random: Callable[[int], bool],
) -> DirectionVerdict:
    """A delta must oppose the others to be left out; a distrusted one need only be doubted."""
    if (share := order.settings.direction) is None:
        return DirectionVerdict(agreements)
    doubted = list(direction.find_doubted(agreements, len(offers), order.elements))
    limits = [DOUBT_SHARE if offer.distrusted else -share for offer in offers]
    for at, agreement in enumerate(agreements):
        if agreement is None or at not in doubted or not rules_of(order.rules).compares_like_work:
            continue
        is_orthogonal = agreement.own >= max(ORTHOGONAL_COSINE_MIN, -share * agreement.rest)
        if is_orthogonal and not may_be_random(at):
            doubted.remove(at)
            limits[at] = -math.inf
        elif not (offers[at].distrusted or direction.is_harmful(agreement, order.elements)):
            limits[at] = -math.inf
    outlier = direction.find_outlier(agreements, limits, order.elements)
    return DirectionVerdict(agreements, tuple(doubted), outlier)
