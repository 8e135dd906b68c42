"""A reference version of what norms are compared with and clipped to, in float64.

It follows docs/explanation/gates.md, independently of `decodiloco.merge`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

import numpy as np
import numpy.typing as npt

from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.report import Report

COHORT_MIN = 3
HISTORY_VERSIONS = 8
NORM_MIN = 2.0**-100  # a shorter delta has no direction
WHOLE = ""  # in place of a tensor's name

Tensors = dict[str, npt.NDArray[np.float32]]
Deltas = Sequence[Tensors]


@dataclass(slots=True)
class NormHistory:
    """A fragment's last eight versions. `medians` and `activities` are by tensor, or WHOLE."""

    medians: dict[str, list[float]] = field(default_factory=dict)
    activities: dict[str, list[float]] = field(default_factory=dict)
    steps: list[float] = field(default_factory=list)
    window_steps: list[float] = field(default_factory=list)
    peak: float = 0.0

    @classmethod
    def of(cls, report: Report) -> NormHistory:
        medians = {each.name: list(each.medians) for each in report.tensors}
        activities = {each.name: list(each.activities) for each in report.tensors}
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
        self.rules, self.deltas, self.steps, self.history = rules, deltas, steps, history
        self._activities = activities or dict.fromkeys([WHOLE, *deltas[0]], (1.0,) * len(deltas))
        self.norms = [_norm(*each.values()) / n for each, n in zip(deltas, steps, strict=True)]
        whole = self._activities[WHOLE]
        self.working = {at: self.norms[at] * max(whole) / a for at, a in enumerate(whole) if a}
        past = zip(history.medians.get(WHOLE, ()), history.activities.get(WHOLE, ()), strict=True)
        self._past = [norm * max(1, max(whole) / a) for norm, a in past if norm or rules < 4]

    def reference(self, index: int) -> float:
        """The norm per step that a delta is compared with; 0 if there is none."""
        if len(self.working) >= COHORT_MIN:
            usual = positive_median(list(self.working.values()))
        elif other := self._other(index):
            ratio = max(1, self.steps[index] / other[1])
            usual = max(other[0] * ratio, positive_median(self._past))
        else:
            usual = self._alone(index)
        return max(usual, self.history.peak / 10)

    def clip(
        self, tensors: Sequence[LayoutTensor], bound: float, parameters: Tensors
    ) -> dict[str, list[float]]:
        """The factors of each tensor's deltas. Adds this version to the history."""
        history, count = self.history, len(self.deltas)
        early = [1.0] * count
        if self.rules >= 2 and count < COHORT_MIN and len(history.medians.get(WHOLE, ())) < 8:
            early = self._whole_clips(bound, 0.0, parameters)
        uneven = [each.name for each in tensors if self._is_uneven(each.name) or not self.working]
        as_whole = self._whole_clips(bound, history.peak, parameters) if uneven else []
        clips = dict.fromkeys(uneven, as_whole)
        for tensor in tensors:
            name = tensor.name
            norms = [n if (n := _norm(delta[name])) >= NORM_MIN else 0.0 for delta in self.deltas]
            now, floor = np.array(self._activities[name]), self._piece_floor(tensor, tensors)
            busiest = np.array(norms)[now >= now.max() / 1.5].tolist()
            if name not in uneven or (self.working and len(busiest) >= COHORT_MIN):
                floor = max(floor, positive_median(busiest)) if name in uneven else floor
                limits = self._limits(name, norms, bound, floor)
                rows = zip(norms, limits, early, strict=True)
                clips[name] = [c if norm <= limit else limit / norm for norm, limit, c in rows]
            kept = positive_median([c * norm for c, norm in zip(clips[name], norms, strict=True)])
            remember(history.medians.setdefault(name, []), kept)
            remember(history.activities.setdefault(name, []), min(self._activities[name]))
        is_waking = 0 < len(uneven) == sum(any(self._activities[t.name]) for t in tensors)
        if self.rules >= 2:
            self._remember_whole(as_whole if is_waking else early, is_waking)
        return clips

    def _remember_whole(self, clips: list[float], is_waking: bool) -> None:
        history, medians = self.history, self.history.medians.setdefault(WHOLE, [])
        kept = [clips[at] * self.norms[at] for at in self.working]
        scaled = positive_median([clips[at] * norm for at, norm in self.working.items()])
        remember(medians, min(scaled, max(kept, default=0.0)))
        remember(history.activities.setdefault(WHOLE, []), max(self._activities[WHOLE]))
        remember(history.steps, median(self.steps))
        if is_waking:
            history.peak = max(history.peak, min(kept))
        if len(medians) >= COHORT_MIN:
            history.peak = max(history.peak, positive_median(medians))

    def _is_uneven(self, name: str) -> bool:
        now = self._activities[name]
        return any(1.5 * each < max(now) for each in (*now, *self.history.activities.get(name, ())))

    def _whole_clips(self, bound: float, least: float, parameters: Tensors) -> list[float]:
        size, clips = math.sqrt(sum(each.size for each in parameters.values())), []
        is_large = float(np.multiply(self.norms, self.steps).max()) > size
        for index, (norm, steps) in enumerate(zip(self.norms, self.steps, strict=True)):
            usual = positive_median(self._past)
            if len(self.working) >= COHORT_MIN:
                usual = max(usual, positive_median(list(self.working.values())))
            elif other := self._other(index):
                usual = max(usual, other[0] * max(1, other[1] / steps))
            else:
                usual = 5 * self._alone(index)
                if is_large and len(self._past) < HISTORY_VERSIONS:
                    usual = min(usual or math.inf, max(size, _norm(*parameters.values())) / steps)
            usual = max(usual, least)
            clips.append(min(1.0, bound * usual / norm) if usual and norm else 1.0)
        return clips

    def _limits(self, name: str, norms: list[float], bound: float, floor: float) -> list[float]:
        past = self.history.medians.get(name, [])
        full = past if len(past) == HISTORY_VERSIONS else []
        middle, usual_steps = positive_median(full), median(self.history.steps[: len(full)] or [1])
        if len(norms) >= COHORT_MIN:
            middle = max(positive_median(norms), positive_median([*norms, *full]))
            usual_steps = max(usual_steps, median(self.steps))
        limit = bound * max(middle, floor) if middle else math.inf
        ratio_max = 32 if self.rules >= 4 else 1
        return [limit * min(ratio_max, max(1, each / usual_steps)) ** 0.75 for each in self.steps]

    def _piece_floor(self, tensor: LayoutTensor, tensors: Sequence[LayoutTensor]) -> float:
        if not tensor.rows_of:
            return 0.0
        usual = median(self.steps) * min(map(self.reference, range(len(self.norms))))
        whole = sum(each.elements for each in tensors if not each.rows_of) or 1
        return usual * math.sqrt(max(1, tensor.elements / whole))

    def _other(self, index: int) -> tuple[float, int] | None:
        """Norm per step and steps of the longest other delta that works."""
        others = ((n, self.steps[at]) for at, n in self.working.items() if n and at != index)
        return max(others, default=None) if self.norms[index] else None

    def _alone(self, index: int) -> float:
        warm_up = max(1, self.steps[index] / 10) if len(self._past) == 1 else 1
        return positive_median(self._past) * warm_up


def remember(past: list[float], newest: float) -> None:
    past[:] = [*past, newest][-HISTORY_VERSIONS:]


def positive_median(values: Sequence[float]) -> float:
    """The median of the values above zero; 0 if there are none."""
    counted = [value for value in values if value > 0.0]
    return median(counted) if counted else 0.0


def _norm(*arrays: npt.NDArray[np.float32]) -> float:
    return math.sqrt(sum(float(np.square(each, dtype=np.float64).sum()) for each in arrays))
