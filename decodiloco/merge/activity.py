"""How much of each delta was at work, by its learner's own account.

The activity of a tensor or of a whole delta is √(share of elements with a gradient), times the
learner's rate over its peak if that is near zero. Other things equal, the norm is proportional to
it. It is 0 for weight decay alone, and always 1 under rules 1 to 3.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from decodiloco.merge.order import Contribution, MergeOrder
from decodiloco.merge.plan import median
from decodiloco.merge.report import append_version
from decodiloco.rules_versions import rules_of
from decodiloco.store.formats.tensors import TensorBlob

UNEVEN_RATIO = 1.5  # a larger difference takes up most of the room that `norm_clip` leaves
DENSE_SHARE = 0.75  # deltas with fewer active elements may have none in common


@dataclass(frozen=True, slots=True)
class WindowActivity:
    """One value for each delta: of the `whole`, and of each tensor.

    `past` is each tensor's lowest value in each of the last versions.
    """

    whole: tuple[float, ...]
    tensors: Mapping[str, tuple[float, ...]]
    past: Mapping[str, tuple[float, ...]]
    is_dense: bool

    def is_uneven(self, name: str) -> bool:
        """Whether a delta works far more in this tensor than another does, or lately did."""
        now = self.tensors[name]
        return UNEVEN_RATIO * min((*now, *self.past.get(name, ()))) < max(now)

    @property
    def is_waking(self) -> bool:
        """Whether that holds for all tensors that work at all."""
        working = [name for name, now in self.tensors.items() if any(now)]
        return bool(working) and all(map(self.is_uneven, working))

    def next_past(self, name: str) -> tuple[float, ...]:
        past = append_version(self.past.get(name, ()), min(self.tensors[name]))
        return past if min(past) < 1 else ()


def measure_activity(
    order: MergeOrder,
    offers: Sequence[Contribution],
    deltas: Sequence[TensorBlob],
    past: Mapping[str, tuple[float, ...]],
) -> WindowActivity:
    """From the offers and the headers of their deltas."""
    if not rules_of(order.rules).compares_like_work:
        ones = (1.0,) * len(offers)
        return WindowActivity(ones, {each.name: ones for each in order.tensors}, {}, True)

    def activities(counts: Sequence[int], elements: int) -> tuple[float, ...]:
        pairs = zip(offers, counts, strict=True)
        return tuple(offer.low_rate * math.sqrt(count / max(1, elements)) for offer, count in pairs)

    tensors = {
        each.name: activities([delta.active_elements(each.name) for delta in deltas], each.elements)
        for each in order.tensors
    }
    totals = [sum(map(delta.active_elements, delta.names)) for delta in deltas]
    is_dense = median(totals) > DENSE_SHARE * order.elements
    return WindowActivity(activities(totals, order.elements), tensors, past, is_dense)
