"""Measures how much of each delta in a merge comes from gradients, for `decodiloco.merge.limits`.

Deltas without gradients must not set the limits, or the first real update of a rarely used expert
would be clipped away.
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

# Activities that differ by more than this factor are not compared: the difference alone would take
# up most of the room that `norm_clip` leaves.
UNEVEN_RATIO = 1.5
# A tensor is idle if it has moved less than in 4.1 average steps of its learner's last delta, as
# when only the inner momentum still moves it. This is tested from 8 steps on, since a delta of
# fewer steps may be that short with gradients too.
FADING_STEPS = 4.1
FADING_STEPS_MIN = 8
# Deltas with a smaller fraction of active elements may have none in common, and be orthogonal.
DENSE_FRACTION = 0.75


@dataclass(frozen=True, slots=True)
class WindowActivity:
    """How much of a window's deltas comes from gradients: of each `whole` one, and of each tensor.

        activity = √(fraction of elements with a gradient) · the delta's `low_rate`

    Other things equal, the norm is proportional to it. It is 0, and the delta idle, for weight
    decay alone and for an inner momentum that is decaying. Under rules 1 to 3 it is always 1.

    `past` is each tensor's lowest value in each of the last versions. If `is_dense`, most deltas
    have moved enough of their elements to be compared in direction.
    """

    whole: tuple[float, ...]
    tensors: Mapping[str, tuple[float, ...]]
    past: Mapping[str, tuple[float, ...]]
    is_dense: bool

    def is_uneven(self, name: str) -> bool:
        """Whether this tensor is far more active in one delta than in another, or a recent one."""
        now = self.tensors[name]
        return UNEVEN_RATIO * min((*now, *self.past.get(name, ()))) < max(now)

    def busiest(self, name: str) -> list[int]:
        """The indices of the deltas in which this tensor is about as active as in any."""
        least = max(self.tensors[name]) / UNEVEN_RATIO
        return [index for index, activity in enumerate(self.tensors[name]) if activity >= least]

    @property
    def is_waking(self) -> bool:
        """Whether all active tensors are uneven, as when gradients resume after an idle period."""
        working = [name for name, now in self.tensors.items() if any(now)]
        return bool(working) and all(map(self.is_uneven, working))

    def next_past(self, name: str) -> tuple[float, ...]:
        """The tensor's `past` after this window."""
        past = append_version(self.past.get(name, ()), min(self.tensors[name]))
        # A tensor that is always fully active needs no entry, which keeps reports small.
        return past if min(past) < 1 else ()


def measure_activity(
    order: MergeOrder,
    contributions: Sequence[Contribution],
    deltas: Sequence[TensorBlob],
    last: Report,
) -> WindowActivity:
    """The activities, from the headers of the deltas and the report of the last merge."""
    if not rules_of(order.rules).compares_like_work:
        ones = (1.0,) * len(contributions)
        return WindowActivity(ones, {tensor.name: ones for tensor in order.tensors}, {}, True)

    last_indices = {merged.learner: index for index, merged in enumerate(last.contributors)}
    counts = [
        _active_counts(
            delta, contribution.inner_steps, last, last_indices.get(contribution.learner)
        )
        for contribution, delta in zip(contributions, deltas, strict=True)
    ]

    def activities(active: Sequence[int], elements: int) -> tuple[float, ...]:
        return tuple(
            contribution.low_rate * math.sqrt(count / max(1, elements))
            for contribution, count in zip(contributions, active, strict=True)
        )

    tensors = {
        tensor.name: activities([active[tensor.name] for active in counts], tensor.elements)
        for tensor in order.tensors
    }
    totals = [sum(active.values()) for active in counts]
    past = {tensor.name: tensor.activities for tensor in last.tensors}
    # Rounding to bf16 keeps most of a hidden matrix in place, but the same part on every learner.
    matrices = [tensor for tensor in order.tensors if tensor.is_hidden and len(tensor.shape) == 2]
    rounded = [
        sum(matrix.elements - active[matrix.name] for matrix in matrices if active[matrix.name])
        for active in counts
    ]
    is_dense = (
        median(list(map(operator.add, totals, rounded, strict=False)))
        > DENSE_FRACTION * order.elements
    )
    return WindowActivity(activities(totals, order.elements), tensors, past, is_dense)


def _active_counts(
    delta: TensorBlob, steps: int, last: Report, index: int | None
) -> dict[str, int]:
    """The active elements by tensor, from the header; 0 where only the inner momentum moves it.

    `index` is that of the learner among the contributors of the last merge.
    """
    counts = {name: delta.active_elements(name) for name in delta.names}
    if index is None or steps < FADING_STEPS_MIN:
        return counts
    length = math.sqrt(
        ordered_sum(tensor.norms[index] * tensor.norms[index] for tensor in last.tensors)
    )
    fraction = FADING_STEPS * last.contributors[index].step_norm / length if length else 0.0
    for tensor in last.tensors:
        fading_norm = fraction * tensor.norms[index] * tensor.clips[index]
        if math.sqrt(delta.squares(tensor.name) or 0.0) < fading_norm:
            counts[tensor.name] = 0
    return counts
