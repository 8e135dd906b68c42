"""What a window's deltas are clipped to, and what its report keeps for the next window.

`WindowNorms` holds what the length of a whole delta is compared with: its window and the last
versions. Norms are per inner step. docs/explanation/gates.md has the rules as a table.

`WindowActivity` says how much of each delta comes from gradients. The *activity* of a tensor or of
a whole delta is √(fraction of elements with a gradient), times the offer's `low_rate`. Other things
equal, the norm is proportional to it. It is 0 (*idle*) for weight decay alone and for an inner
momentum that is decaying, and always 1 under rules 1 to 3. Idle deltas must not set the limits, or
the first real update of a rarely used expert would be clipped away.
"""

from __future__ import annotations

import dataclasses
import math
import operator
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from statistics import median_low

from decodiloco.exact import TILE_ELEMENTS, ordered_sum, square_sum
from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.order import Contribution, MergeOrder
from decodiloco.merge.outer_steps.interface import MergeWindow
from decodiloco.merge.plan import (
    COHORT_SIZE_MIN,
    HISTORY_VERSIONS,
    WORKING_FRACTION,
    Clipping,
    MergePlan,
    median,
)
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
# The reference never falls below this fraction of the peak norm. A learner that joins a converged
# run with a fresh optimizer takes steps of the old size, and must not be excluded for it.
REFERENCE_PEAK_FRACTION = 0.1
# Below this fraction of the peak norm the fragment has converged, and directions are noise.
CONVERGED_PEAK_FRACTION = 0.05
# After only idle deltas, this fraction of the parameters' norm is the reference. With the default
# `norm_extreme` of 100, the first real delta may be twice as long as the parameters.
WAKING_SCALE_FRACTION = 0.02
# A delta of more steps may be longer. But step counts cannot be verified, so at most this many
# times the usual steps are credited.
STRETCH_STEPS_MAX = 32

# Activities that differ by more than this factor are not compared: the difference alone would take
# up most of the room that `norm_clip` leaves.
UNEVEN_RATIO = 1.5
# A tensor is idle if it has moved less than in 4.1 average steps of its learner's last delta, as
# when only the inner momentum still moves it. This is tested from 8 steps on, since a delta of
# fewer steps may be that short with gradients too.
FADING_STEPS, FADING_STEPS_MIN = 4.1, 8
# Deltas with a smaller fraction of active elements may have none in common, and be orthogonal.
DENSE_FRACTION = 0.75


class WindowLimits:
    """The limits of one window.

    `lengths` are the norms of the whole deltas. `report` and `parameters` belong to the previous
    version.
    """

    def __init__(
        self,
        order: MergeOrder,
        offers: Sequence[Contribution],
        deltas: Sequence[TensorBlob],
        lengths: Sequence[float],
        report: Report | None,
        parameters: TensorBlob,
    ) -> None:
        self._order, self._last = order, report or Report(0, order.fragment, 0, (), ())
        self._tensors = {each.name: each for each in self._last.tensors}
        self._is_like_work = rules_of(order.rules).compares_like_work
        self.activity = measure_activity(order, offers, deltas, self._last)
        steps = [offer.inner_steps for offer in offers]
        self.window = measure_window(order, lengths, steps, self.activity.whole, report, parameters)
        usual_steps = median(self._last.window_steps)
        self.work = MergeWindow(order.version, offers, order.attendance, usual_steps)
        self._unclipped = Clipping(None, votes="working" if self._is_like_work else "equal")
        if offers[0].is_weighed_by_length:
            # The lower median, so that of two deltas the diverged one does not set the limit.
            far = FAR_RATIO * median_low([each for each in lengths if each] or [1.0])
            fades_min = tuple(far / max(far, each) for each in lengths)
            self._unclipped = Clipping(None, votes="by length", fades_min=fades_min)

    def clipping(self, tensor: LayoutTensor, squares: Sequence[float]) -> Clipping:
        norm_clip, window = self._order.settings.norm_clip, self.window
        median_min = window.piece_median_min(tensor, self._order.tensors)
        # The median of mostly idle tensors would clip away the ones that are trained. So the active
        # ones set the limit; if they are too few for a median, only whole deltas are clipped.
        if self.activity.is_uneven(tensor.name) or not window.peers:
            norms = [math.sqrt(squares[at]) for at in self.activity.busiest(tensor.name)]
            if len(norms) < COHORT_SIZE_MIN or not window.peers:
                return replace(self._unclipped, early_clips=window.uneven_clips(norm_clip))
            median_min = max(median_min, median(norms))
        return replace(
            self._unclipped,
            norm_clip=norm_clip,
            history=self._last.median_norms(tensor.name),
            early_clips=window.early_clips(norm_clip),
            median_min=median_min,
            stretches=window.stretches(self._last.steps),
        )

    def tensor_report(
        self, tensor: LayoutTensor, plan: MergePlan, factor: float, norm: float
    ) -> TensorReport:
        name, clipped_versions = tensor.name, 0
        is_counted = self._is_like_work and any(self.activity.tensors[name])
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
        last, norm_clip = self._last, self._order.settings.norm_clip
        norms, peak = self.window.next_history(norm_clip, last.step_norms, self.activity.is_waking)
        report = replace(report, step_norms=norms, peak_step_norm=peak)
        if not self._is_like_work:
            return report
        return replace(
            report,
            activities=append_version(last.activities, max(self.activity.whole)),
            steps=append_version(last.steps, float(median(self.window.steps))),
            window_steps=append_version(last.window_steps, self.work.steps),
        )


@dataclass(frozen=True)
class WindowNorms:
    """The deltas of a window, and the fragment's `step_norms` and `peak_step_norm` before it.

    `scale` is the size of the parameters: a reference for a whole delta that `needs_scale`.
    `peers` are the norms of the deltas that are not idle, by index. They and the `history` are
    scaled up to the window's highest activity.
    """

    rules: int
    norms: tuple[float, ...]
    steps: tuple[int, ...]
    peers: Mapping[int, float]
    history: tuple[float, ...]
    peak: float
    scale: float = 0.0

    @property
    def needs_scale(self) -> bool:
        """Whether a delta has neither another one nor a full history to be compared with."""
        is_alone = not self._is_cohort and not self._is_pair
        is_early = len(self._past) < HISTORY_VERSIONS
        return rules_of(self.rules).guards_small_windows and is_alone and is_early

    @property
    def is_converged(self) -> bool:
        """Whether most deltas are too short for their direction to say anything."""
        return self._median < CONVERGED_PEAK_FRACTION * self.peak

    def has_direction(self, index: int) -> bool:
        """Whether a delta takes part in the comparison of directions.

        Idle deltas do not, since all point the way of weight decay. A long one does all the same,
        so that reporting it as idle does not evade the gate.
        """
        return index in self.peers or self.norms[index] > WORKING_FRACTION * self._median > 0

    def references(self) -> tuple[float, ...]:
        """For each delta, the norm that it may exceed `norm_extreme` times; 0 if unknown."""
        count = len(self.norms)
        if self._is_cohort:
            found = [self._median] * count
        elif not rules_of(self.rules).guards_small_windows:
            found = [0.0 if self._is_early else median(self.history)] * count
        else:
            found = [self._reference(index) for index in range(count)]
        return tuple(max(each, REFERENCE_PEAK_FRACTION * self.peak) for each in found)

    def early_clips(self, norm_clip: float | None) -> tuple[float, ...]:
        """Factors for whole deltas while tensors have no limit of their own; otherwise none."""
        is_guarded = len(self.norms) >= COHORT_SIZE_MIN or not self._is_early
        if not rules_of(self.rules).guards_small_windows or norm_clip is None or is_guarded:
            return ()
        return self._whole_clips(norm_clip, 0.0)

    def uneven_clips(self, norm_clip: float | None) -> tuple[float, ...]:
        """Factors for whole deltas, for tensors whose usual norm is that of idle ones.

        A tensor that becomes active may move as fast as the fragment once did, though the rest has
        converged.
        """
        return () if norm_clip is None else self._whole_clips(norm_clip, self.peak)

    def stretches(self, past_steps: Sequence[float]) -> tuple[float, ...]:
        """How much longer than the median each delta may be for its steps: their ratio to the 3/4.

        That is between a random walk (1/2) and steps in a constant direction (1).
        """
        if not rules_of(self.rules).compares_like_work:
            return ()
        usual = max(1.0, median(past_steps))
        if len(self.steps) >= COHORT_SIZE_MIN:
            usual = max(median(self.steps), usual if not self._is_early else 0.0)
        ratios = (min(STRETCH_STEPS_MAX, max(1.0, each / usual)) for each in self.steps)
        return tuple(math.sqrt(ratio * math.sqrt(ratio)) for ratio in ratios)

    def piece_median_min(self, piece: LayoutTensor, tensors: Sequence[LayoutTensor]) -> float:
        """The norm of a piece whose rows all move as much as the fragment's whole tensors.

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
        """The `stored` history and the peak after this merge.

        The peak is a median, which no single merge sets. After an idle period there may be no
        median, so the shortest delta that is not idle counts too.
        """
        clips = self.uneven_clips(norm_clip) if is_waking else self.early_clips(norm_clip)
        clips = clips or (1.0,) * len(self.norms)
        kept = [self.norms[at] * clips[at] for at in self.peers] or [0.0]
        newest = min(max(kept), median([norm * clips[at] for at, norm in self.peers.items()]))
        history = append_version(stored, newest)
        peak = max(self.peak, min(kept)) if is_waking else self.peak
        if not rules_of(self.rules).tracks_peak_norm or len(history) < COHORT_SIZE_MIN:
            return history, peak
        return history, max(peak, median(history))

    @property
    def _is_early(self) -> bool:
        return len(self.history) < HISTORY_VERSIONS

    @property
    def _is_cohort(self) -> bool:
        return len(self.peers) >= COHORT_SIZE_MIN

    @property
    def _is_pair(self) -> bool:
        return len(self.peers) == 2 and min(self.peers.values()) > 0.0

    @cached_property
    def _median(self) -> float:
        return median(list(self.peers.values()))

    @property
    def _past(self) -> tuple[float, ...]:
        """The history without versions in which all were idle."""
        is_filtered = rules_of(self.rules).compares_like_work
        return tuple(filter(None, self.history)) if is_filtered else self.history

    def _other(self, index: int) -> int | None:
        """The delta that this one is compared with, if there is no cohort."""
        others = [at for at, norm in self.peers.items() if at != index and norm]
        return max(others, key=self.peers.__getitem__, default=None) if self.norms[index] else None

    def _whole_clips(self, norm_clip: float, reference_min: float) -> tuple[float, ...]:
        limits = (
            norm_clip * max(reference_min, self._clip_reference(at))
            for at in range(len(self.norms))
        )
        return tuple(
            limit / norm if 0.0 < limit < norm else 1.0
            for limit, norm in zip(limits, self.norms, strict=True)
        )

    def _reference(self, index: int) -> float:
        """The reference for excluding a delta, in a window that is too small for a median."""
        if (at := self._other(index)) is not None:
            # Of two deltas, the one with more steps may be further into its warm-up.
            other = self.peers[at] * max(1.0, self.steps[index] / self.steps[at])
            return max(other, median(self.history))
        # All that it could be compared with is idle, which leaves the size of the parameters.
        if not self._past and (self.history or len(self.peers) < len(self.norms)):
            return WAKING_SCALE_FRACTION * self.scale / self.steps[index]
        return self._within_scale(index, self._expected_alone(index))

    def _clip_reference(self, index: int) -> float:
        """The norm per step that a whole delta may exceed `norm_clip` times."""
        if self._is_cohort:
            return max(self._median, median(self.history))
        if (at := self._other(index)) is None:
            return self._within_scale(index, WARM_UP_GROWTH * self._expected_alone(index))
        # Many steps partly cancel, so the delta with fewer steps may be as long in total.
        other = self.peers[at] * max(1.0, self.steps[at] / self.steps[index])
        return max(other, median(self.history))

    def _within_scale(self, index: int, expected: float) -> float:
        return min(
            (each for each in (expected, self.scale / self.steps[index]) if each), default=0.0
        )

    def _expected_alone(self, index: int) -> float:
        """The norm per step that the history predicts for a single delta.

        The first version may hold only the first step of a warm-up that starts at zero. The next n
        steps are then n / 2 times as long, on average.
        """
        if len(self._past) == 1:
            return self._past[0] * max(1.0, self.steps[index] / (2 * WARM_UP_GROWTH))
        return median(self.history)


def measure_window(
    order: MergeOrder,
    lengths: Sequence[float],
    steps: Sequence[int],
    activities: Sequence[float],
    report: Report | None,
    parameters: TensorBlob,
) -> WindowNorms:
    """The window of deltas with these whole norms. `report` and `parameters` precede the merge.

    Parameters may start at zero, so they count as at least 1 per element. They are read only for a
    delta that is longer than that.
    """
    norms = tuple(length / count for length, count in zip(lengths, steps, strict=True))
    history, highest = report.step_norms if report else (), max(activities)
    # A real gradient may shrink all of a few elements, and so look idle. Such a delta would be
    # excluded if it were compared with an unscaled history of nearly idle ones.
    if not highest and rules_of(order.rules).allows_for_hidden_work:
        highest = 1.0
    if report and report.activities:
        past = zip(history, report.activities, strict=True)
        history = tuple(each and norm * max(1.0, highest / each) for norm, each in past)
    window = WindowNorms(
        order.rules,
        norms,
        tuple(steps),
        peers={at: norms[at] * (highest / each) for at, each in enumerate(activities) if each},
        history=history,
        peak=report.peak_step_norm if report else 0.0,
    )
    if not window.needs_scale or max(lengths) <= math.sqrt(order.elements):
        return window
    squares = ordered_sum(
        square_sum(tile)
        for name in parameters.names
        for tile in parameters.iter_elements(name, TILE_ELEMENTS)
    )
    return dataclasses.replace(window, scale=math.sqrt(max(squares, order.elements)))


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
        """Whether this tensor is far more active in one delta than in another, or a recent one."""
        now = self.tensors[name]
        return UNEVEN_RATIO * min((*now, *self.past.get(name, ()))) < max(now)

    def busiest(self, name: str) -> list[int]:
        """The indices of the deltas in which this tensor is about as active as in any."""
        least = max(self.tensors[name]) / UNEVEN_RATIO
        return [at for at, each in enumerate(self.tensors[name]) if each >= least]

    @property
    def is_waking(self) -> bool:
        """Whether all active tensors are uneven, as when gradients resume after an idle period."""
        working = [name for name, now in self.tensors.items() if any(now)]
        return bool(working) and all(map(self.is_uneven, working))

    def next_past(self, name: str) -> tuple[float, ...]:
        past = append_version(self.past.get(name, ()), min(self.tensors[name]))
        # A tensor that is always fully active needs no entry, which keeps reports small.
        return past if min(past) < 1 else ()


def measure_activity(
    order: MergeOrder, offers: Sequence[Contribution], deltas: Sequence[TensorBlob], last: Report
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
    is_dense = median(list(map(operator.add, totals, rounded))) > DENSE_FRACTION * order.elements
    return WindowActivity(activities(totals, order.elements), tensors, past, is_dense)


def _active_counts(delta: TensorBlob, steps: int, last: Report, at: int | None) -> dict[str, int]:
    """The active elements by tensor, from the header; 0 where only the inner momentum moves it.

    `at` is the learner's index among the contributors of the last merge.
    """
    counts = {name: delta.active_elements(name) for name in delta.names}
    if at is None or steps < FADING_STEPS_MIN:
        return counts
    length = math.sqrt(ordered_sum(each.norms[at] * each.norms[at] for each in last.tensors))
    fraction = FADING_STEPS * last.contributors[at].step_norm / length if length else 0.0
    for each in last.tensors:
        if math.sqrt(delta.squares(each.name) or 0.0) < fraction * each.norms[at] * each.clips[at]:
            counts[each.name] = 0
    return counts
