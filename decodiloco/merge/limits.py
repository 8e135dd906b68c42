"""Decides what a window's deltas are clipped to, and what its report keeps for the next window.

`WindowLimits` gives each tensor its `Clipping`, and `WindowNorms` holds what the length of a whole
delta is compared with. Among three or more deltas with gradients, that is their median. A smaller
window relies on the other delta, on the last versions, or on the size of the parameters.
docs/explanation/gates.md has the rules as a table.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from statistics import median_low

from decodiloco.exact import TILE_ELEMENTS, ordered_sum, square_sum
from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.activity import measure_activity
from decodiloco.merge.order import Contribution, MergeOrder
from decodiloco.merge.outer_steps.interface import MergeWindow
from decodiloco.merge.plan import (
    HISTORY_VERSIONS,
    MEDIAN_COUNT_MIN,
    Clipping,
    MergePlan,
    median,
)
from decodiloco.merge.radial_directional import WORKING_FRACTION
from decodiloco.merge.report import Report, TensorReport, append_median, append_version
from decodiloco.rules_versions import rules_of
from decodiloco.store.formats.tensors import TensorBlob
from streams.value import replace

# A version counts towards the warning about clipping if a tensor keeps less of its mean delta.
KEPT_FRACTION_MIN = 0.5
# A delta loses weight only if, as a whole, it is this many times as long as the median. That spares
# a learner that trains a rare expert, whose delta is long in a few tensors only.
FAR_RATIO = 8.0

# Norms grow fast during the warm-up. So a single delta may exceed a short history by this factor,
# on top of `norm_clip`.
WARM_UP_GROWTH = 5.0
# The reference never falls below this fraction of the highest median. A learner that joins a
# converged run with a fresh optimizer takes steps of the old size, and must not be excluded for it.
REFERENCE_FRACTION_MIN = 0.1
# Below this fraction of the highest median the fragment has converged, and directions are noise.
CONVERGED_FRACTION = 0.05
# After only idle deltas, this fraction of the parameters' norm is the reference. With the default
# `norm_extreme` of 100, the first real delta may be twice as long as the parameters.
WAKING_SCALE_FRACTION = 0.02
# A delta of more steps may be longer. But step counts cannot be verified, so at most this many
# times the usual steps are credited.
STRETCH_STEPS_MAX = 32


class WindowLimits:
    """The limits of one window: how each tensor is clipped, and what the report records of it.

    `lengths` are the norms of the whole deltas. `report` and `parameters` belong to the previous
    version.
    """

    def __init__(
        self,
        order: MergeOrder,
        contributions: Sequence[Contribution],
        deltas: Sequence[TensorBlob],
        lengths: Sequence[float],
        report: Report | None,
        parameters: TensorBlob,
    ) -> None:
        self._order = order
        # The previous merge's report; empty if there is none.
        empty = Report(round=0, fragment=order.fragment, version=0, contributors=(), tensors=())
        self._last = report or empty
        # Its entries by name.
        self._tensors = {tensor.name: tensor for tensor in self._last.tensors}
        self._compares_like_work = rules_of(order.rules).compares_like_work
        self.activity = measure_activity(order, contributions, deltas, self._last)
        steps = [contribution.inner_steps for contribution in contributions]
        self.window = measure_window(order, lengths, steps, self.activity.whole, report, parameters)
        usual_steps = median(self._last.window_steps)
        # The steps behind this merge, for the outer step.
        self.work = MergeWindow(
            order.version, contributions, order.attendance, usual_steps, order.steps_before
        )
        # What `clipping` starts from.
        self._unclipped = Clipping(None, votes="working" if self._compares_like_work else "equal")
        if contributions[0].is_weighed_by_length:
            # The lower median, so that of two deltas the diverged one does not set the limit.
            far = FAR_RATIO * median_low([length for length in lengths if length] or [1.0])
            fades_min = tuple(far / max(far, length) for length in lengths)
            self._unclipped = Clipping(None, votes="by length", fades_min=fades_min)

    def clipping(self, tensor: LayoutTensor, squares: Sequence[float]) -> Clipping:
        """How this tensor is clipped, given its sum of squares in each delta."""
        norm_clip = self._order.settings.norm_clip
        window = self.window
        median_min = window.piece_median_min(tensor, self._order.tensors)
        # The median of mostly idle tensors would clip away the ones that are trained. So the active
        # ones set the limit; if they are too few for a median, only whole deltas are clipped.
        if self.activity.is_uneven(tensor.name) or not window.active_norms:
            norms = [math.sqrt(squares[index]) for index in self.activity.busiest(tensor.name)]
            if len(norms) < MEDIAN_COUNT_MIN or not window.active_norms:
                return replace(self._unclipped, whole_delta_clips=window.uneven_clips(norm_clip))
            median_min = max(median_min, median(norms))
        return replace(
            self._unclipped,
            norm_clip=norm_clip,
            history=self._last.median_norms(tensor.name),
            whole_delta_clips=window.whole_delta_clips(norm_clip),
            median_min=median_min,
            stretches=window.stretches(self._last.steps),
        )

    def tensor_report(
        self, tensor: LayoutTensor, plan: MergePlan, factor: float, norm: float
    ) -> TensorReport:
        """The report of a merged tensor, with the history that its next merge needs."""
        name = tensor.name
        clipped_versions = 0
        is_counted = self._compares_like_work and any(self.activity.tensors[name])
        if is_counted and plan.kept_fraction < KEPT_FRACTION_MIN:
            clipped_versions = 1 + (self._tensors[name].clipped_versions if self._tensors else 0)
        return TensorReport(
            name=name,
            rule=tensor.rule,
            norms=plan.norms,
            limit=plan.limit,
            clips=plan.clips,
            scales=plan.scales,
            factor=factor,
            outer_gradient_norm=norm,
            medians=append_median(self._last.median_norms(name), plan),
            activities=self.activity.next_past(name),
            clipped_versions=clipped_versions,
        )

    def with_history(self, report: Report) -> Report:
        """The report with the history of whole deltas, extended by this window.

        From rules 4 on, the history also has each version's activity and steps, so that later
        windows can allow for deltas that did more or less work.
        """
        last = self._last
        norm_clip = self._order.settings.norm_clip
        norms, highest_median = self.window.next_history(
            norm_clip, last.step_norms, self.activity.is_waking
        )
        report = replace(report, step_norms=norms, peak_step_norm=highest_median)
        if not self._compares_like_work:
            return report
        return replace(
            report,
            activities=append_version(last.activities, max(self.activity.whole)),
            steps=append_version(last.steps, float(median(self.window.steps))),
            window_steps=append_version(last.window_steps, self.work.steps),
        )


@dataclass(frozen=True)
class WindowNorms:
    """What the length of a whole delta is compared with.

    Norms are per inner step, and a delta is named by its index. `active_norms` and `history` are
    scaled up to the window's highest activity (`WindowActivity`).
    """

    rules: int
    norms: tuple[float, ...]
    steps: tuple[int, ...]
    active_norms: Mapping[int, float]  # of the deltas with gradients; idle ones are no reference
    history: tuple[float, ...]  # the fragment's `Report.step_norms` before this window
    highest_median: float  # that the history has had in the whole run; see `next_history`
    scale: float = 0.0  # the size of the parameters, for a delta that `needs_scale`

    @property
    def needs_scale(self) -> bool:
        """Whether a delta has neither another one nor a full history to be compared with."""
        is_alone = not self._has_median and not self._is_pair
        is_history_short = len(self._active_history) < HISTORY_VERSIONS
        return rules_of(self.rules).guards_small_windows and is_alone and is_history_short

    @property
    def is_converged(self) -> bool:
        """Whether most deltas are too short for their direction to say anything."""
        return self._median < CONVERGED_FRACTION * self.highest_median

    def has_direction(self, index: int) -> bool:
        """Whether a delta takes part in the comparison of directions.

        Idle deltas do not, since all point the way of weight decay. A long one does all the same,
        so that reporting it as idle does not evade the gate.
        """
        return index in self.active_norms or self.norms[index] > WORKING_FRACTION * self._median > 0

    def references(self) -> tuple[float, ...]:
        """For each delta, the norm that it may exceed `norm_extreme` times; 0 if unknown."""
        count = len(self.norms)
        if self._has_median:
            references = [self._median] * count
        elif not rules_of(self.rules).guards_small_windows:
            # Runs of rules 1 limit a small window only by a full history.
            references = [0.0 if self._is_history_short else median(self.history)] * count
        else:
            references = [self._small_window_reference(index) for index in range(count)]
        # A learner that joins a converged run with a fresh optimizer takes steps of the old size,
        # and must not be excluded for it.
        floor = REFERENCE_FRACTION_MIN * self.highest_median
        references = [max(reference, floor) for reference in references]
        if self.active_norms or not rules_of(self.rules).compares_idle_deltas:
            return tuple(references)
        # A window that is left out adds nothing to the history. So a history that is far too short
        # would exclude all idle deltas for good, unless they are a reference for one another.
        return tuple(
            max(reference, self._shortest_other(index)) if reference else 0.0
            for index, reference in enumerate(references)
        )

    def whole_delta_clips(self, norm_clip: float | None) -> tuple[float, ...]:
        """Clips for whole deltas while tensors have no limit of their own; otherwise empty."""
        if norm_clip is None or not rules_of(self.rules).guards_small_windows:
            return ()
        tensors_have_limits = len(self.norms) >= MEDIAN_COUNT_MIN or not self._is_history_short
        if tensors_have_limits:
            return ()
        return self._clips_to_references(norm_clip, 0.0)

    def uneven_clips(self, norm_clip: float | None) -> tuple[float, ...]:
        """Clips for whole deltas, for use in tensors whose usual norm is that of idle ones.

        A tensor that becomes active may move as fast as the fragment once did, though the rest has
        converged.
        """
        if norm_clip is None:
            return ()
        return self._clips_to_references(norm_clip, self.highest_median)

    def stretches(self, past_steps: Sequence[float]) -> tuple[float, ...]:
        """How much longer than the median each delta may be for its steps: their ratio to the 3/4.

        That is between a random walk (1/2) and steps in a constant direction (1).
        """
        if not rules_of(self.rules).compares_like_work:
            return ()
        usual = max(1.0, median(past_steps))
        if len(self.steps) >= MEDIAN_COUNT_MIN:
            usual = max(median(self.steps), 0.0 if self._is_history_short else usual)
        ratios = (min(STRETCH_STEPS_MAX, max(1.0, steps / usual)) for steps in self.steps)
        return tuple(math.sqrt(ratio * math.sqrt(ratio)) for ratio in ratios)

    def piece_median_min(self, piece: LayoutTensor, tensors: Sequence[LayoutTensor]) -> float:
        """The least median norm for a piece of a tensor that is split by rows; 0 for other tensors.

        It is the piece's norm if all its rows move as much as the fragment's whole tensors.
        Rows of an embedding or of experts may be used by one learner only. The median of such a
        piece is the others' weight decay, and clipping to it would erase what that one has learnt.
        """
        if piece.rows_of is None:
            return 0.0
        whole = sum(tensor.elements for tensor in tensors if tensor.rows_of is None)
        usual = min(self.references()) * median(self.steps)
        return usual * math.sqrt(max(1.0, piece.elements / max(1, whole)))

    def next_history(
        self, norm_clip: float | None, stored: tuple[float, ...], is_waking: bool
    ) -> tuple[tuple[float, ...], float]:
        """The `stored` history and `highest_median` after this merge.

        No single merge sets a median. After an idle period there may be no median, so the shortest
        delta that is not idle counts too.
        """
        clips = self.uneven_clips(norm_clip) if is_waking else self.whole_delta_clips(norm_clip)
        clips = clips or (1.0,) * len(self.norms)
        kept = [self.norms[index] * clips[index] for index in self.active_norms] or [0.0]
        newest = min(
            max(kept), median([norm * clips[index] for index, norm in self.active_norms.items()])
        )
        history = append_version(stored, newest)
        highest_median = max(self.highest_median, min(kept)) if is_waking else self.highest_median
        if not rules_of(self.rules).tracks_peak_norm or len(history) < MEDIAN_COUNT_MIN:
            return history, highest_median
        return history, max(highest_median, median(history))

    @property
    def _is_history_short(self) -> bool:
        return len(self.history) < HISTORY_VERSIONS

    @property
    def _has_median(self) -> bool:
        return len(self.active_norms) >= MEDIAN_COUNT_MIN

    @property
    def _is_pair(self) -> bool:
        return len(self.active_norms) == 2 and min(self.active_norms.values()) > 0.0

    @cached_property
    def _median(self) -> float:
        return median(list(self.active_norms.values()))

    @property
    def _active_history(self) -> tuple[float, ...]:
        """The history without versions in which all were idle."""
        is_filtered = rules_of(self.rules).compares_like_work
        return tuple(filter(None, self.history)) if is_filtered else self.history

    def _other(self, index: int) -> int | None:
        """The index of the longest other active delta: the reference where there is no median."""
        if not self.norms[index]:
            return None
        others = [other for other, norm in self.active_norms.items() if other != index and norm]
        return max(others, key=self.active_norms.__getitem__, default=None)

    def _shortest_other(self, index: int) -> float:
        """The least norm among the window's other deltas; 0 if there are none."""
        return min(self.norms[:index] + self.norms[index + 1 :], default=0.0)

    def _clips_to_references(self, norm_clip: float, reference_min: float) -> tuple[float, ...]:
        """For each delta, the factor that shortens it to `norm_clip` times its reference."""
        limits = (
            norm_clip * max(reference_min, self._clip_reference(index))
            for index in range(len(self.norms))
        )
        return tuple(
            limit / norm if 0.0 < limit < norm else 1.0
            for limit, norm in zip(limits, self.norms, strict=True)
        )

    def _small_window_reference(self, index: int) -> float:
        """The reference for excluding a delta, in a window that is too small for a median."""
        other = self._other(index)
        if other is not None:
            # Of two deltas, the one with more steps may be further into its warm-up.
            other_norm = self.active_norms[other] * max(1.0, self.steps[index] / self.steps[other])
            return max(other_norm, median(self.history))
        # If all that it could be compared with is idle, only the size of the parameters is left.
        has_idle_delta = len(self.active_norms) < len(self.norms)
        is_after_idle = not self._active_history and (bool(self.history) or has_idle_delta)
        if is_after_idle:
            return WAKING_SCALE_FRACTION * self.scale / self.steps[index]
        return self._within_scale(index, self._expected_alone(index))

    def _clip_reference(self, index: int) -> float:
        """The norm per step that a whole delta may exceed `norm_clip` times."""
        if self._has_median:
            return max(self._median, median(self.history))
        other = self._other(index)
        if other is None:
            return self._within_scale(index, WARM_UP_GROWTH * self._expected_alone(index))
        # Many steps partly cancel, so the delta with fewer steps may be as long in total.
        other_norm = self.active_norms[other] * max(1.0, self.steps[other] / self.steps[index])
        return max(other_norm, median(self.history))

    def _within_scale(self, index: int, expected: float) -> float:
        """The lesser of `expected` and the parameters' size per step; 0 stands for unknown."""
        bounds = (expected, self.scale / self.steps[index])
        return min((bound for bound in bounds if bound), default=0.0)

    def _expected_alone(self, index: int) -> float:
        """The norm per step that the history predicts for a single delta.

        The first version may hold only the first step of a warm-up that starts at zero. The next n
        steps are then n / 2 times as long, on average.
        """
        if len(self._active_history) == 1:
            return self._active_history[0] * max(1.0, self.steps[index] / (2 * WARM_UP_GROWTH))
        return median(self.history)


def measure_window(
    order: MergeOrder,
    lengths: Sequence[float],
    steps: Sequence[int],
    activities: Sequence[float],
    report: Report | None,
    parameters: TensorBlob,
) -> WindowNorms:
    """What deltas of these whole norms are compared with; `report` and `parameters` precede them.

    Parameters may start at zero, so they count as at least 1 per element. They are read only for a
    delta that is longer than that.
    """
    norms = tuple(length / count for length, count in zip(lengths, steps, strict=True))
    history = report.step_norms if report else ()
    highest = max(activities)
    # A real gradient may shrink all of a few elements, and so look idle. Such a delta would be
    # excluded if it were compared with an unscaled history of nearly idle ones.
    if not highest and rules_of(order.rules).allows_for_hidden_work:
        highest = 1.0
    # Reports of rules 1 to 3 have no activities, and their history is used as it is.
    past_activities = report.activities if report else ()
    if past_activities:
        past = zip(history, past_activities, strict=True)
        history = tuple(
            norm * max(1.0, highest / activity) if activity else 0.0 for norm, activity in past
        )
    window = WindowNorms(
        order.rules,
        norms,
        tuple(steps),
        active_norms={
            index: norms[index] * (highest / activity)
            for index, activity in enumerate(activities)
            if activity
        },
        history=history,
        highest_median=report.peak_step_norm if report else 0.0,
    )
    if not window.needs_scale or max(lengths) <= math.sqrt(order.elements):
        return window
    squares = ordered_sum(
        square_sum(tile)
        for name in parameters.names
        for tile in parameters.iter_elements(name, TILE_ELEMENTS)
    )
    return dataclasses.replace(window, scale=math.sqrt(max(squares, order.elements)))
