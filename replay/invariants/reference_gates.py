"""The gates and the clipping of a merge once more, in float64, to check stored merges.

They follow docs/explanation/gates.md, independently of `decodiloco.merge`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from decodiloco.config import GatesConfig
from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.report import Report
from replay.invariants import protocol_version
from replay.invariants.reference_merge import Float64s
from streams.event_parts import LeftOut

COHORT_MIN = 3

HISTORY_VERSIONS = 8

UNEVEN_FACTOR = 1.5  # between a tensor's activities, above which it counts as unevenly trained

NORM_MIN = 2.0**-100  # a shorter delta has no direction

WHOLE = ""  # in place of a tensor's name

IDLE_NORM_FRACTION = 1 / 8  # of the median: a shorter idle delta has no say in the direction
CONVERGED_PEAK_FRACTION = 0.05  # below this fraction of its peak norm, a fragment has converged
LONE_DELTA_FACTOR = 5  # a delta that is merged alone is clipped so much later
STEPS_RATIO_MAX = 32  # more steps than this multiple of the usual ones do not loosen clipping
TOLERANCE = 1e-3  # absolute for cosines, relative for norms: closer to a limit is rounding

Tensors = dict[str, npt.NDArray[np.float32]]

Deltas = Sequence[Tensors]


@dataclass(slots=True)
class NormHistory:
    """A fragment's last eight versions. `medians` and `activities` are by tensor, or WHOLE.

    `peak` is the largest median norm per step that the fragment has had.
    """

    medians: dict[str, list[float]] = field(default_factory=dict)
    activities: dict[str, list[float]] = field(default_factory=dict)
    steps: list[float] = field(default_factory=list)
    window_steps: list[float] = field(default_factory=list)
    peak: float = 0.0

    @classmethod
    def of(cls, report: Report) -> NormHistory:
        """Reads the norms of a fragment's last versions from the report of its last merge.

        They are kept for each tensor, and under the name WHOLE for the fragment as a whole.
        """
        medians = {tensor.name: list(tensor.medians) for tensor in report.tensors}
        activities = {tensor.name: list(tensor.activities) for tensor in report.tensors}
        medians[WHOLE] = list(report.step_norms)
        activities[WHOLE] = list(report.activities) or [1.0] * len(report.step_norms)
        return cls(
            medians,
            activities,
            list(report.steps),
            list(report.window_steps),
            report.peak_step_norm,
        )


class ReferenceWindow:
    """The merged deltas of one version. `activities` are by tensor, or WHOLE; 1 if left out."""

    def __init__(
        self,
        rules: int,
        deltas: Deltas,
        steps: Sequence[int],
        history: NormHistory,
        activities: Mapping[str, Sequence[float]] | None = None,
    ) -> None:
        """Computes the norms by which the deltas of one merge are judged and clipped.

        `rules` is the run's protocol version, and `steps` the inner steps in each delta. An
        activity, from 0 (idle) to 1, says how much of a delta was trained; its length should be
        proportional to that. `activities` has them by tensor name and for the WHOLE delta.
        """
        self.rules = rules
        self.deltas = deltas
        self.steps = steps
        self.history = history
        self._activities = activities or dict.fromkeys([WHOLE, *deltas[0]], (1.0,) * len(deltas))
        # The norm of each whole delta, per inner step.
        self.norms = [
            _norm(*delta.values()) / count for delta, count in zip(deltas, steps, strict=True)
        ]
        whole = self._activities[WHOLE]
        # Those of the deltas that are not idle, by index, scaled up to the highest activity.
        self.active_norms = {
            index: self.norms[index] * max(whole) / activity
            for index, activity in enumerate(whole)
            if activity
        }
        highest = max(whole)
        if not highest and rules >= protocol_version.WITH_HIDDEN_WORK:
            highest = 1.0  # deltas that all look idle are compared as if fully trained
        # The median norms of the last versions, scaled up likewise. Idle versions have norm 0.
        keeps_idle = rules < protocol_version.WITH_IDLE_TENSORS
        past = zip(history.medians.get(WHOLE, ()), history.activities.get(WHOLE, ()), strict=True)
        self._past = [
            norm * max(1, highest / activity) for norm, activity in past if norm or keeps_idle
        ]

    def reference(self, index: int) -> float:
        """The usual norm per step, against which a delta is judged as too long; 0 if unknown.

        With enough active deltas it is their median. With two, it is the other one's or that of
        past versions, and for a lone delta that of past versions.
        """
        if len(self.active_norms) >= COHORT_MIN:
            usual = self.active_median()
        elif other := self._longest_other(index):
            ratio = max(1, self.steps[index] / other.steps)  # more steps may reach a higher rate
            usual = max(other.norm * ratio, positive_median(self._past))
        else:
            usual = self._reference_when_alone(index)
        # The floor lets a learner with a fresh optimizer join a run that has converged.
        usual = max(usual, self.history.peak / 10)
        others = [norm for other_index, norm in enumerate(self.norms) if other_index != index]
        # Idle deltas are a reference only if the whole window is idle.
        compares_idle = (
            self.rules >= protocol_version.WITH_IDLE_REFERENCES and not self.active_norms
        )
        if compares_idle and usual and others:
            return max(usual, min(others))
        return usual

    def active_median(self) -> float:
        """The median norm per step of the deltas that are not idle; 0 if there are none."""
        return positive_median(list(self.active_norms.values()))

    def is_within_waking_limit(self, index: int, ratio_max: float, parameters: Tensors) -> bool:
        """Whether a delta that ends a fragment's idle period is short enough to be merged.

        Neither past versions nor other deltas give it a reference. So it is compared with a
        fiftieth of the parameters' norm, which counts as at least 1 per element, and may be
        `ratio_max` times that. False for any delta that has a reference.
        """
        has_cohort = len(self.active_norms) >= COHORT_MIN
        if self._past or self._longest_other(index) or has_cohort:
            return False
        size_min = _unit_norm(parameters)
        if self._longest_norm() <= size_min * (1 - TOLERANCE):
            return False  # short deltas are judged by the fragment's peak norm instead
        size = max(size_min, _norm(*parameters.values()))
        return self.norms[index] * self.steps[index] <= ratio_max * size / 50 * (1 + TOLERANCE)

    def clip(
        self, tensors: Sequence[LayoutTensor], bound: float, parameters: Tensors
    ) -> dict[str, list[float]]:
        """The factors that shorten each delta to `bound` times the usual norm, by tensor name.

        A tensor is normally clipped by its own norms. In two cases these say too little, and the
        norm of the whole delta is used: early in a run if there are few deltas, and for a tensor
        that is trained unevenly, in some deltas or versions much less than in others. The clipped
        norms are added to the history.
        """
        history = self.history
        count = len(self.deltas)
        early_clips = [1.0] * count
        has_full_history = len(history.medians.get(WHOLE, ())) >= HISTORY_VERSIONS
        guards_small_windows = self.rules >= protocol_version.WITH_SMALL_WINDOW_GUARDS
        if guards_small_windows and count < COHORT_MIN and not has_full_history:
            early_clips = self._whole_clips(bound, usual_min=0.0, parameters=parameters)
        are_all_idle = not self.active_norms
        uneven = [tensor.name for tensor in tensors if self._is_uneven(tensor.name) or are_all_idle]
        uneven_clips = self._whole_clips(bound, history.peak, parameters) if uneven else []
        clips = {}
        for tensor in tensors:
            name = tensor.name
            norms = self._tensor_norms(name)
            limits = self._own_limits(tensor, tensors, norms, bound, is_uneven=name in uneven)
            if limits is None:
                clips[name] = uneven_clips
            else:
                clips[name] = [
                    early_clip if norm <= limit else limit / norm
                    for norm, limit, early_clip in zip(norms, limits, early_clips, strict=True)
                ]
            clipped = [factor * norm for factor, norm in zip(clips[name], norms, strict=True)]
            remember(history.medians.setdefault(name, []), positive_median(clipped))
            remember(history.activities.setdefault(name, []), min(self._activities[name]))
        # The fragment ends an idle period if each tensor that is trained now is uneven.
        active_tensors = sum(any(self._activities[tensor.name]) for tensor in tensors)
        is_waking = bool(uneven) and len(uneven) == active_tensors
        if guards_small_windows:
            self._remember_whole(uneven_clips if is_waking else early_clips, is_waking)
        return clips

    def _tensor_norms(self, name: str) -> list[float]:
        """The norm of one tensor in each delta; 0 where it is too short to have a direction."""
        norms = [_norm(delta[name]) for delta in self.deltas]
        return [norm if norm >= NORM_MIN else 0.0 for norm in norms]

    def _own_limits(
        self,
        tensor: LayoutTensor,
        tensors: Sequence[LayoutTensor],
        norms: list[float],
        bound: float,
        is_uneven: bool,
    ) -> list[float] | None:
        """The norm to which a tensor is clipped in each delta, judging by its own `norms`.

        A tensor that learners train unevenly is compared with the deltas in which it is trained
        most. The result is None if there are too few of those.
        """
        floor = self._piece_floor(tensor, tensors)
        if is_uneven:
            activities = np.array(self._activities[tensor.name])
            is_busy = activities >= activities.max() / UNEVEN_FACTOR
            busiest = np.array(norms)[is_busy].tolist()
            if not self.active_norms or len(busiest) < COHORT_MIN:
                return None
            floor = max(floor, positive_median(busiest))
        return self._limits(tensor.name, norms, bound, floor)

    def _remember_whole(self, clips: list[float], is_waking: bool) -> None:
        """Adds this merge's typical norm per step to the history, and raises the peak norm.

        The typical norm is the median of the clipped deltas, each scaled to the highest activity,
        but no more than the longest really was. The peak is the largest median of the history so
        far. A merge that ends an idle period (`is_waking`) raises it at once, to its shortest
        delta.
        """
        history = self.history
        medians = history.medians.setdefault(WHOLE, [])
        clipped = [clips[index] * self.norms[index] for index in self.active_norms]
        scaled = [clips[index] * norm for index, norm in self.active_norms.items()]
        remember(medians, min(positive_median(scaled), max(clipped, default=0.0)))
        remember(history.activities.setdefault(WHOLE, []), max(self._activities[WHOLE]))
        remember(history.steps, median(self.steps))
        if is_waking:
            history.peak = max(history.peak, min(clipped))
        if len(medians) >= COHORT_MIN:
            history.peak = max(history.peak, positive_median(medians))

    def _is_uneven(self, name: str) -> bool:
        """Whether a tensor was much less active in some delta of this window or the history."""
        current = self._activities[name]
        past = self.history.activities.get(name, ())
        return any(UNEVEN_FACTOR * activity < max(current) for activity in (*current, *past))

    def _whole_clips(self, bound: float, usual_min: float, parameters: Tensors) -> list[float]:
        """The factors that shorten each whole delta to `bound` times the usual norm per step.

        The usual norm is that of past versions or of the other deltas, whichever is larger, and at
        least `usual_min`. If there is none, nothing is clipped.
        """
        size_min = _unit_norm(parameters)
        is_large = self._longest_norm() > size_min
        clips = []
        for index, (norm, steps) in enumerate(zip(self.norms, self.steps, strict=True)):
            usual = positive_median(self._past)
            if len(self.active_norms) >= COHORT_MIN:
                usual = max(usual, self.active_median())
            elif other := self._longest_other(index):
                # Of two deltas, the one with fewer steps may be longer per step by their ratio.
                usual = max(usual, other.norm * max(1, other.steps / steps))
            else:
                usual = LONE_DELTA_FACTOR * self._reference_when_alone(index)
                # Without a full history, a lone delta is also compared with the parameters.
                if is_large and len(self._past) < HISTORY_VERSIONS:
                    size = max(size_min, _norm(*parameters.values()))
                    usual = min(usual or math.inf, size / steps)
            usual = max(usual, usual_min)
            clips.append(min(1.0, bound * usual / norm) if usual and norm else 1.0)
        return clips

    def _limits(self, name: str, norms: list[float], bound: float, floor: float) -> list[float]:
        """The norm to which one tensor is clipped in each delta: `bound` times a median norm.

        The median counts as at least `floor`. A delta of k times the usual steps gets k^¾ times
        the limit.

        The median is that of the past versions, once the history is full. With enough deltas, their
        `norms` count too.
        """
        past = self.history.medians.get(name, [])
        full_past = past if len(past) == HISTORY_VERSIONS else []
        median_norm = positive_median(full_past)
        usual_steps = median(self.history.steps[: len(full_past)] or [1])
        if len(norms) >= COHORT_MIN:
            median_norm = max(positive_median(norms), positive_median([*norms, *full_past]))
            usual_steps = max(usual_steps, median(self.steps))
        limit = bound * max(median_norm, floor) if median_norm else math.inf
        ratio_max = STEPS_RATIO_MAX if self.rules >= protocol_version.WITH_UNEQUAL_STEPS else 1
        ratios = [min(ratio_max, max(1, steps / usual_steps)) for steps in self.steps]
        return [limit * ratio**0.75 for ratio in ratios]

    def _piece_floor(self, tensor: LayoutTensor, tensors: Sequence[LayoutTensor]) -> float:
        """The least median norm for a piece of a split tensor, whose rows may be rarely trained."""
        if not tensor.rows_of:
            return 0.0
        usual = median(self.steps) * min(map(self.reference, range(len(self.norms))))
        unsplit_elements = sum(other.elements for other in tensors if not other.rows_of) or 1
        return usual * math.sqrt(max(1, tensor.elements / unsplit_elements))

    def _longest_other(self, index: int) -> _OtherDelta | None:
        """The longest other delta that is not idle. None without one, or if this one is zero."""
        if not self.norms[index]:
            return None
        others = (
            _OtherDelta(norm, self.steps[other_index])
            for other_index, norm in self.active_norms.items()
            if norm and other_index != index
        )
        return max(others, default=None)

    def _longest_norm(self) -> float:
        """The norm of the longest delta, over all its steps."""
        return float(np.multiply(self.norms, self.steps).max())

    def _reference_when_alone(self, index: int) -> float:
        # A history of one version may hold a single step of a learning rate's warm-up.
        warm_up = max(1, self.steps[index] / 10) if len(self._past) == 1 else 1
        return positive_median(self._past) * warm_up


class _OtherDelta(NamedTuple):
    norm: float  # per inner step
    steps: int


def find_outlier(
    window: ReferenceWindow,
    gates: GatesConfig,
    left_out: Sequence[LeftOut],
    parameters: Tensors,
    unlike: Sequence[int] = (),
) -> str:
    """Describes a merged delta that should have been left out, or returns "" if none should.

    Such a delta is far longer than its reference, or opposes the others. `left_out` are those that
    the merge did leave out. The direction of those whose index is in `unlike` is not judged.
    """
    # The first protocol version has no limits for so few deltas that could be checked here.
    if window.rules < protocol_version.WITH_SMALL_WINDOW_GUARDS and len(window.deltas) < COHORT_MIN:
        return ""
    if gates.norm_extreme != "none":
        for index, norm in enumerate(window.norms):
            if window.is_within_waking_limit(index, gates.norm_extreme, parameters):
                continue
            reference = window.reference(index)
            if reference and norm > gates.norm_extreme * reference * (1 + TOLERANCE):
                return f"merges a delta of norm {norm:.3g} per step; the median is {reference:.3g}"
    return _find_opposed(window, gates, left_out, unlike)


def _find_opposed(
    window: ReferenceWindow, gates: GatesConfig, left_out: Sequence[LeftOut], unlike: Sequence[int]
) -> str:
    """Describes a merged delta whose direction opposes that of the others, or returns "".

    A delta opposes them if they agree with each other, and its mean cosine with them is below
    `-gates.direction` times their own. Idle deltas that are short, and those whose index is in
    `unlike`, take no part. docs/explanation/gates.md has the reasons for the thresholds.
    """
    deltas = window.deltas
    converged_norm = CONVERGED_PEAK_FRACTION * window.history.peak
    has_converged = window.active_median() < converged_norm * (1 + TOLERANCE)
    if has_converged:  # only noise is left
        return ""
    idle_norm_max = IDLE_NORM_FRACTION * window.active_median() or math.inf
    judged = []
    for index, norm in enumerate(window.norms):
        takes_part = index in window.active_norms or norm > idle_norm_max
        has_direction = norm * window.steps[index] >= NORM_MIN
        if takes_part and has_direction and index not in unlike:
            judged.append(index)
    removed = sum(offer.reason.startswith(("direction", "extreme norm")) for offer in left_out)
    removed_max = (len(deltas) + removed - 1) // 2  # a merge never leaves out half of them
    if gates.direction == "none" or removed >= removed_max:
        return ""
    # In a fragment of only vectors, an opposed delta is marked as suspect and still merged.
    has_no_matrix = all(array.ndim < 2 for array in deltas[0].values())
    is_only_suspect = window.rules >= protocol_version.WITH_UNEQUAL_DATA and has_no_matrix
    if len(judged) < COHORT_MIN or is_only_suspect:
        return ""
    vectors = np.array(_vectors([deltas[index] for index in judged]))
    root_elements = math.sqrt(vectors[0].size)  # chance gives cosines of about 1 / this
    others = len(judged) - 1
    units = vectors / np.linalg.norm(vectors, axis=1, keepdims=True)
    cosines = (units @ units.T).sum(axis=1) - 1  # of each with all others
    agreement_min = max(0.1, 4.0 / root_elements) + TOLERANCE
    gap = 0.0  # by so much less a delta may agree, since its learner may have other data
    if window.rules >= protocol_version.WITH_UNEQUAL_DATA:
        gap = 0.4 + 8.0 / root_elements
    for summed in cosines.tolist():
        own = summed / others  # this delta's mean cosine with the others
        rest = (cosines.sum() - 2 * summed) / (others * (others - 1))  # theirs with each other
        own_min = min(rest - gap, -gates.direction * rest) - TOLERANCE
        if rest >= agreement_min and own < own_min:
            return f"merges a delta of mean cosine {own:.3f} to the others, which have {rest:.3f}"
    return ""


def fades_min(deltas: Deltas) -> Float64s:
    """The fraction of its weight that each delta keeps, however much a tensor of it is clipped."""
    lengths = np.array([np.linalg.norm(vector) for vector in _vectors(deltas)])
    far = 8 * np.quantile(lengths[lengths > 0], 0.5, method="lower") if lengths.any() else 1.0
    return np.asarray(far / np.maximum(far, lengths))


def remember(past: list[float], newest: float) -> None:
    past[:] = [*past, newest][-HISTORY_VERSIONS:]


def positive_median(values: Sequence[float]) -> float:
    """The median of the values above zero; 0 if there are none."""
    counted = [value for value in values if value > 0.0]
    return median(counted) if counted else 0.0


def _norm(*arrays: npt.NDArray[np.float32]) -> float:
    return math.sqrt(sum(float(np.square(array, dtype=np.float64).sum()) for array in arrays))


def _unit_norm(parameters: Tensors) -> float:
    """The norm that the parameters would have if each element were 1."""
    return math.sqrt(sum(array.size for array in parameters.values()))


def _vectors(deltas: Deltas) -> list[Float64s]:
    return [
        np.concatenate([delta[name].reshape(-1) for name in sorted(delta)]).astype(np.float64)
        for delta in deltas
    ]
