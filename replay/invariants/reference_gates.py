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
from replay.invariants.reference_merge import Float64s
from streams.event_parts import LeftOut

COHORT_MIN = 3

HISTORY_VERSIONS = 8

UNEVEN_FACTOR = 1.5  # between a tensor's activities, above which it counts as unevenly trained

NORM_MIN = 2.0**-100  # a shorter delta has no direction

WHOLE = ""  # in place of a tensor's name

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
        """The history as a merge's report has it."""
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
        highest = max(whole) or (1.0 if rules >= 5 else 0.0)
        past = zip(history.medians.get(WHOLE, ()), history.activities.get(WHOLE, ()), strict=True)
        self._past = [
            norm * max(1, highest / activity) for norm, activity in past if norm or rules < 4
        ]

    def reference(self, index: int) -> float:
        """The norm per step that a delta is compared with; 0 if there is none."""
        if len(self.active_norms) >= COHORT_MIN:
            usual = self.active_median()
        elif other := self._longest_other(index):
            ratio = max(1, self.steps[index] / other.steps)  # it may be further into a warm-up
            usual = max(other.norm * ratio, positive_median(self._past))
        else:
            usual = self._reference_when_alone(index)
        usual = max(usual, self.history.peak / 10)
        others = [norm for other_index, norm in enumerate(self.norms) if other_index != index]
        # Idle deltas are a reference only if the whole window is idle.
        compares_idle = self.rules >= 6 and not self.active_norms
        if compares_idle and usual and others:
            return max(usual, min(others))
        return usual

    def active_median(self) -> float:
        """The median norm per step of the deltas that are not idle; 0 if there are none."""
        return positive_median(list(self.active_norms.values()))

    def is_within_waking_limit(self, index: int, ratio_max: float, parameters: Tensors) -> bool:
        """Whether a delta that has no reference is short enough compared with the parameters.

        That is the case of the first active delta after only idle versions.
        """
        has_cohort = len(self.active_norms) >= COHORT_MIN
        if self._past or self._longest_other(index) or has_cohort:
            return False
        size_min = _unit_norm(parameters)
        if self._longest_norm() <= size_min * (1 - TOLERANCE):
            return False  # in such a window, the peak alone sets the limit
        size = max(size_min, _norm(*parameters.values()))
        return self.norms[index] * self.steps[index] <= ratio_max * size / 50 * (1 + TOLERANCE)

    def clip(
        self, tensors: Sequence[LayoutTensor], bound: float, parameters: Tensors
    ) -> dict[str, list[float]]:
        """The factors that clip each delta, by tensor name. Adds this version to the history.

        A tensor is clipped by its own norms. One that is trained unevenly, and any in a small
        window without a full history, is clipped by the norm of its whole delta.
        """
        history = self.history
        count = len(self.deltas)
        early_clips = [1.0] * count
        has_full_history = len(history.medians.get(WHOLE, ())) >= HISTORY_VERSIONS
        if self.rules >= 2 and count < COHORT_MIN and not has_full_history:
            early_clips = self._whole_clips(bound, 0.0, parameters)
        uneven = [
            tensor.name
            for tensor in tensors
            if self._is_uneven(tensor.name) or not self.active_norms
        ]
        uneven_clips = self._whole_clips(bound, history.peak, parameters) if uneven else []
        clips = dict.fromkeys(uneven, uneven_clips)
        for tensor in tensors:
            name = tensor.name
            norms = [_norm(delta[name]) for delta in self.deltas]
            norms = [norm if norm >= NORM_MIN else 0.0 for norm in norms]
            activities = np.array(self._activities[name])
            floor = self._piece_floor(tensor, tensors)
            busiest = np.array(norms)[activities >= activities.max() / UNEVEN_FACTOR].tolist()
            has_busy_cohort = self.active_norms and len(busiest) >= COHORT_MIN
            if name not in uneven or has_busy_cohort:
                if name in uneven:
                    floor = max(floor, positive_median(busiest))
                limits = self._limits(name, norms, bound, floor)
                clips[name] = [
                    early_clip if norm <= limit else limit / norm
                    for norm, limit, early_clip in zip(norms, limits, early_clips, strict=True)
                ]
            clipped = [factor * norm for factor, norm in zip(clips[name], norms, strict=True)]
            remember(history.medians.setdefault(name, []), positive_median(clipped))
            remember(history.activities.setdefault(name, []), min(self._activities[name]))
        active_tensors = sum(any(self._activities[tensor.name]) for tensor in tensors)
        is_waking = 0 < len(uneven) == active_tensors  # all tensors are idle or uneven
        if self.rules >= 2:
            self._remember_whole(uneven_clips if is_waking else early_clips, is_waking)
        return clips

    def _remember_whole(self, clips: list[float], is_waking: bool) -> None:
        """Adds the clipped norms of the whole deltas to the history, and raises its peak."""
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
        """The factors that clip each whole delta to `bound` times the usual norm per step."""
        size_min = _unit_norm(parameters)
        is_large = self._longest_norm() > size_min
        clips = []
        for index, (norm, steps) in enumerate(zip(self.norms, self.steps, strict=True)):
            usual = positive_median(self._past)
            if len(self.active_norms) >= COHORT_MIN:
                usual = max(usual, self.active_median())
            elif other := self._longest_other(index):
                usual = max(usual, other.norm * max(1, other.steps / steps))
            else:
                usual = 5 * self._reference_when_alone(index)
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
        """
        past = self.history.medians.get(name, [])
        full_past = past if len(past) == HISTORY_VERSIONS else []
        middle = positive_median(full_past)
        usual_steps = median(self.history.steps[: len(full_past)] or [1])
        if len(norms) >= COHORT_MIN:
            middle = max(positive_median(norms), positive_median([*norms, *full_past]))
            usual_steps = max(usual_steps, median(self.steps))
        limit = bound * max(middle, floor) if middle else math.inf
        ratio_max = 32 if self.rules >= 4 else 1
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
    """Returns why one of these merged deltas should have been left out, or "".

    Under rules 1 fewer than three deltas are not checked. The direction of those whose index is in
    `unlike` is not judged.
    """
    if window.rules == 1 and len(window.deltas) < COHORT_MIN:
        return ""
    if gates.norm_extreme != "none":
        for index, norm in enumerate(window.norms):
            if window.is_within_waking_limit(index, gates.norm_extreme, parameters):
                continue
            middle = window.reference(index)
            if middle and norm > gates.norm_extreme * middle * (1 + TOLERANCE):
                return f"merges a delta of norm {norm:.3g} per step; the median is {middle:.3g}"
    return _find_opposed(window, gates, left_out, unlike)


def _find_opposed(
    window: ReferenceWindow, gates: GatesConfig, left_out: Sequence[LeftOut], unlike: Sequence[int]
) -> str:
    """Describes a merged delta whose direction opposes that of the others, or returns ""."""
    deltas = window.deltas
    has_converged = window.active_median() < 0.05 * window.history.peak * (1 + TOLERANCE)
    if has_converged:  # only noise is left
        return ""
    idle_norm_max = window.active_median() / 8 or math.inf
    judged = []
    for index, norm in enumerate(window.norms):
        takes_part = index in window.active_norms or norm > idle_norm_max
        has_direction = norm * window.steps[index] >= NORM_MIN
        if takes_part and has_direction and index not in unlike:
            judged.append(index)
    removed = sum(offer.reason.startswith(("direction", "extreme norm")) for offer in left_out)
    removed_max = (len(deltas) + removed - 1) // 2  # never half of the window
    if gates.direction == "none" or removed >= removed_max:
        return ""
    has_no_matrix = all(array.ndim < 2 for array in deltas[0].values())
    is_only_suspect = window.rules >= 4 and has_no_matrix
    if len(judged) < COHORT_MIN or is_only_suspect:
        return ""
    vectors = np.array(_vectors([deltas[index] for index in judged]))
    root_elements = math.sqrt(vectors[0].size)  # chance gives cosines of about 1 / this
    others = len(judged) - 1
    units = vectors / np.linalg.norm(vectors, axis=1, keepdims=True)
    cosines = (units @ units.T).sum(axis=1) - 1  # of each with all others
    agreement_min = max(0.1, 4.0 / root_elements) + TOLERANCE
    gap = 0.4 + 8.0 / root_elements if window.rules >= 4 else 0.0  # allowed for other data
    for summed in cosines.tolist():
        own = summed / others  # this delta's mean cosine with the others
        rest = (cosines.sum() - 2 * summed) / (others * (others - 1))  # theirs with each other
        if rest >= agreement_min and own < min(rest - gap, -gates.direction * rest) - TOLERANCE:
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
