"""How much of each delta was at work.

The activity of a tensor or of a whole delta is √(share of elements with a gradient), times the
offer's `low_rate`. Other things equal, the norm is proportional to it. It is 0 for weight decay
alone and for an inner momentum that runs out, and always 1 under rules 1 to 3.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from decodiloco.exact import ordered_sum
from decodiloco.merge.order import Contribution, MergeOrder
from decodiloco.merge.plan import median
from decodiloco.merge.report import Report, append_version
from decodiloco.rules_versions import rules_of
from decodiloco.store.formats.tensors import TensorBlob

UNEVEN_RATIO = 1.5  # a larger difference takes up most of the room that `norm_clip` leaves
FADING_STEPS, FADING_STEPS_MIN = 4.1, 8  # it moved less than in so many steps of the last delta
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

    def busiest(self, name: str) -> list[int]:
        """The indices of the deltas that work in this tensor about as much as any."""
        least = max(self.tensors[name]) / UNEVEN_RATIO
        return [at for at, each in enumerate(self.tensors[name]) if each >= least]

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
    last: Report,
) -> WindowActivity:
    """From the offers, the headers of their deltas, and the last report."""
    if not rules_of(order.rules).compares_like_work:
        ones = (1.0,) * len(offers)
        return WindowActivity(ones, {each.name: ones for each in order.tensors}, {}, True)

    places = {each.learner: at for at, each in enumerate(last.contributors)}
    counts = [
        _active_counts(delta, offer.inner_steps, last, places.get(offer.learner))
        for offer, delta in zip(offers, deltas, strict=True)
    ]

    def activities(active: Sequence[int], elements: int) -> tuple[float, ...]:
        pairs = zip(offers, active, strict=True)
        return tuple(offer.low_rate * math.sqrt(count / max(1, elements)) for offer, count in pairs)

    tensors = {
        t.name: activities([each[t.name] for each in counts], t.elements) for t in order.tensors
    }
    totals = [sum(each.values()) for each in counts]
    past = {each.name: each.activities for each in last.tensors}
    # Rounding to bf16 keeps most of a hidden matrix in place, but the same part on every learner.
    matrices = [t for t in order.tensors if t.is_hidden and len(t.shape) == 2]
    rounded = [sum(t.elements - each[t.name] for t in matrices if each[t.name]) for each in counts]
    is_dense = median(list(map(operator.add, totals, rounded))) > DENSE_SHARE * order.elements
    return WindowActivity(activities(totals, order.elements), tensors, past, is_dense)


def _active_counts(delta: TensorBlob, steps: int, last: Report, at: int | None) -> dict[str, int]:
    """Those of the header; 0 where the learner has slowed down as a momentum of 0.9 runs out.

    `at` is its place in the last merge.
    """
    counts = {name: delta.active_elements(name) for name in delta.names}
    if at is None or steps < FADING_STEPS_MIN:
        return counts
    length = math.sqrt(ordered_sum(each.norms[at] * each.norms[at] for each in last.tensors))
    share = FADING_STEPS * last.contributors[at].step_norm / length if length else 0.0
    for each in last.tensors:
        if math.sqrt(delta.squares(each.name) or 0.0) < share * each.norms[at] * each.clips[at]:
            counts[each.name] = 0
    return counts
