"""The decisions and the arithmetic of a merge once more, in float64, to check stored results.

`ReferenceWindow` is a reference version of what norms are compared with and clipped to, in float64.
It follows docs/explanation/gates.md, independently of `decodiloco.merge`.

`find_outlier`, `trimmed_mean` and `geometric_median` are reference versions of the outlier gates
and the robust merge rules, in float64. They are independent of `decodiloco.merge`; directions are
compared among three deltas or more.

`stepped_gradient` is what each outer step makes of a gradient, in float64 and independently of
`decodiloco.merge`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

import numpy as np
import numpy.typing as npt

from decodiloco.config import GatesConfig, OuterConfig
from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.report import Report
from streams.event_parts import LeftOut

SLOPE_STEP = 1e-6
COHORT_MIN = 3
HISTORY_VERSIONS = 8
NORM_MIN = 2.0**-100  # a shorter delta has no direction
WHOLE = ""  # in place of a tensor's name

Tensors = dict[str, npt.NDArray[np.float32]]
Deltas = Sequence[Tensors]

TOLERANCE = 1e-3  # absolute for cosines, relative for norms: closer to a limit is rounding

Float64s = npt.NDArray[np.float64]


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
        highest = max(whole) or (1.0 if rules >= 5 else 0.0)
        self._past = [norm * max(1, highest / a) for norm, a in past if norm or rules < 4]

    def reference(self, index: int) -> float:
        """The norm per step that a delta is compared with; 0 if there is none."""
        if len(self.working) >= COHORT_MIN:
            usual = positive_median(list(self.working.values()))
        elif other := self._other(index):
            ratio = max(1, self.steps[index] / other[1])
            usual = max(other[0] * ratio, positive_median(self._past))
        else:
            usual = self._alone(index)
        usual = max(usual, self.history.peak / 10)
        others = [norm for at, norm in enumerate(self.norms) if at != index]
        if self.rules >= 6 and usual and others and not self.working:
            return max(usual, min(others))
        return usual

    def is_within_waking_limit(self, index: int, ratio_max: float, parameters: Tensors) -> bool:
        """After only idle versions, a delta without another may be a share of the parameters."""
        if self._past or self._other(index) or len(self.working) >= COHORT_MIN:
            return False
        size_min = math.sqrt(sum(each.size for each in parameters.values()))
        if float(np.multiply(self.norms, self.steps).max()) <= size_min * (1 - TOLERANCE):
            return False  # in such a window, the peak alone sets the limit
        size = max(size_min, _norm(*parameters.values()))
        return self.norms[index] * self.steps[index] <= ratio_max * size / 50 * (1 + TOLERANCE)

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


def _vectors(deltas: Deltas) -> list[Float64s]:
    return [
        np.concatenate([delta[name].reshape(-1) for name in sorted(delta)]).astype(np.float64)
        for delta in deltas
    ]


def find_outlier(
    window: ReferenceWindow,
    gates: GatesConfig,
    left_out: Sequence[LeftOut],
    parameters: Tensors,
    unlike: Sequence[int] = (),
) -> str:
    """Returns why one of these merged deltas should have been left out, or "".

    Under rules 1 fewer than three deltas are not checked, nor is the direction of those `unlike`.
    """
    deltas = window.deltas
    if window.rules == 1 and len(deltas) < COHORT_MIN:
        return ""
    if gates.norm_extreme != "none":
        for index, norm in enumerate(window.norms):
            if window.is_within_waking_limit(index, gates.norm_extreme, parameters):
                continue
            middle = window.reference(index)
            if middle and norm > gates.norm_extreme * middle * (1 + TOLERANCE):
                return f"merges a delta of norm {norm:.3g} per step; the median is {middle:.3g}"
    if positive_median(list(window.working.values())) < 0.05 * window.history.peak * (
        1 + TOLERANCE
    ):
        return ""
    least = positive_median(list(window.working.values())) / 8 or math.inf
    judged = [
        at
        for at, norm in enumerate(window.norms)
        if (at in window.working or norm > least) and norm * window.steps[at] >= NORM_MIN
        if at not in unlike
    ]
    removed = sum(each.reason.startswith(("direction", "extreme norm")) for each in left_out)
    if gates.direction == "none" or removed + 1 > (len(deltas) + removed - 1) // 2:
        return ""
    is_only_suspect = window.rules >= 4 and all(each.ndim < 2 for each in deltas[0].values())
    if len(judged) < COHORT_MIN or is_only_suspect:
        return ""
    vectors, others = np.array(_vectors([deltas[at] for at in judged])), len(judged) - 1
    units = vectors / np.linalg.norm(vectors, axis=1, keepdims=True)
    cosines = (units @ units.T).sum(axis=1) - 1  # of each with all others
    agreement_min = max(0.1, 4.0 / math.sqrt(vectors[0].size)) + TOLERANCE
    gap = 0.4 + 8.0 / math.sqrt(vectors[0].size) if window.rules >= 4 else 0.0
    for summed in cosines.tolist():
        own, rest = summed / others, (cosines.sum() - 2 * summed) / (others * (others - 1))
        if rest >= agreement_min and own < min(rest - gap, -gates.direction * rest) - TOLERANCE:
            return f"merges a delta of mean cosine {own:.3f} to the others, which have {rest:.3f}"
    return ""


def fades_min(deltas: Deltas) -> Float64s:
    """The fraction of its weight that each delta keeps, however much a tensor of it is clipped."""
    lengths = np.array([np.linalg.norm(vector) for vector in _vectors(deltas)])
    far = 8 * np.quantile(lengths[lengths > 0], 0.5, method="lower") if lengths.any() else 1.0
    return np.asarray(far / np.maximum(far, lengths))


def trimmed_mean(deltas: Sequence[Float64s], shares: Sequence[float]) -> Float64s:
    """The weighted mean per element, without the (n + 1) // 4 smallest and largest values."""
    table = np.stack(deltas)
    order = np.argsort(table, axis=0, kind="stable")
    cut = (len(deltas) + 1) // 4
    kept = slice(cut, len(deltas) - cut)
    values = np.take_along_axis(table, order, axis=0)[kept]
    weights = np.array(shares)[order][kept]
    mean: Float64s = (weights * values).sum(axis=0) / weights.sum(axis=0)
    return mean


def geometric_median(deltas: Sequence[Float64s], shares: Sequence[float]) -> Float64s:
    """The geometric median by 32 steps of Weiszfeld's algorithm."""
    distance_min = 2.0**-20 * max(float(np.linalg.norm(delta)) for delta in deltas)
    middle: Float64s = np.sum([w * delta for w, delta in zip(shares, deltas, strict=True)], axis=0)
    for _ in range(32 if distance_min > 0.0 else 0):
        weights = [
            w / max(float(np.linalg.norm(delta - middle)), distance_min)
            for w, delta in zip(shares, deltas, strict=True)
        ]
        middle = np.sum([w * delta for w, delta in zip(weights, deltas, strict=True)], axis=0)
        middle = middle / sum(weights)
    return middle


ROBUST_RULES: dict[str, Callable[[Sequence[Float64s], Sequence[float]], Float64s]] = {
    "trimmed": trimmed_mean,
    "median": geometric_median,
}


def relative_step(gradient: Float64s, weights: Float64s, inner_steps: float) -> float:
    """The length of one inner step relative to the weights, if `gradient` is a random walk."""
    walked = float(np.linalg.norm(_sample(gradient)))
    size = float(np.linalg.norm(_sample(weights))) * inner_steps**0.5
    return walked / size if size else math.inf


def after_warmup(outer: OuterConfig, steps: int, relative: float) -> OuterConfig:
    """The `isotropic` step that `isotropic-warmup` is for a tensor; or any other step.

    `steps` are the inner steps that were merged before, and `relative` is the `relative_step`.
    """
    if outer.method != "isotropic-warmup":
        return outer
    start, end = outer.options["warmup_start"], outer.options["warmup_end"]
    warm = float(np.interp(steps, (start, end), (0, 1)) if start < end else steps >= end)
    warm *= float(np.interp(relative, (2**-5, 2**-4), (1, 0)))
    options = {"plain_scale": warm * outer.options["plain_scale"] + (1 - warm)}
    momentum = warm * outer.lr_and_momentum[1]
    return OuterConfig(method="isotropic", lr=outer.lr, momentum=momentum, options=options)


def cooled_rates(
    outer: OuterConfig, shares: Sequence[float], cooldowns: Sequence[float]
) -> tuple[float, float]:
    """The learning rate and the momentum; `isotropic` takes the deltas' mean cooldown."""
    lr, momentum = outer.lr_and_momentum
    cooldown = float(np.dot(shares, cooldowns)) if outer.method == "isotropic" else 1.0
    return lr * cooldown, momentum


def _sample(values: Float64s) -> Float64s:
    """The elements from which a merge estimates a tensor's norms and cosines."""
    return values.ravel()[: 2**18 : min(values.size, 2**18) // 2**15 * 2 + 1]


def stepped_gradient(
    outer: OuterConfig,
    tensor: LayoutTensor,
    version: int,
    gradient: Float64s,
    momentum: Float64s,
    factor: float = 1.0,
) -> tuple[Float64s, Float64s]:
    """What enters Nesterov's formula, and how far the merge's rounding may move each element."""
    scale = outer.options["plain_scale"] if outer.method == "isotropic" else 1.0
    plain = scale * gradient, np.zeros(())
    if not tensor.is_hidden or outer.method != "isotropic":
        return plain
    is_stacked = gradient.ndim == 3 and gradient.shape[2] >= 32
    matrices = gradient if is_stacked else gradient.reshape(1, len(gradient), -1)
    _, rows, columns = matrices.shape
    if min(rows, columns) == 1 or columns > 65_536:
        return plain
    count = max(1, rows // (4096 if columns < 128 else 64))
    borders = np.arange(1, count) * rows // count
    now, before = _sample(gradient), _sample(momentum)
    cosine = float(now @ before / (np.linalg.norm(now) * np.linalg.norm(before) or 1))
    strips = [
        factor * _flattened(strip / factor, version, cosine, scale)  # it is rounded before that
        for each in matrices
        for strip in np.split(each, borders)
    ]
    result, error = np.concatenate(strips, axis=1).reshape(2, *gradient.shape)
    return result, error


def by_work(
    gradient: Float64s,
    mean: Float64s,
    momentum: Float64s,
    mu: float,
    attendance: float,
    work: float,
) -> tuple[Float64s, Float64s]:
    """The step before its rate, and the new momentum. For a full window they are Nesterov's."""
    stepped, spent = min(1, (1.25 / work) ** 0.5), min(1, work)
    share = min(1, 1.25 * attendance, 1.25 * work) ** 0.5
    gradient = stepped * share * gradient + (1 - stepped) * attendance * mean / 2
    step = (1 + mu) * gradient + spent * mu**2 * momentum
    return step, momentum - spent * (1 - mu) * momentum + gradient


def _flattened(strip: Float64s, version: int, cosine: float, scale: float) -> Float64s:
    """The result by singular value decomposition, stacked on the bound of its rounding.

    docs/explanation/outer-step.md has the formula, and derives the bound.
    """
    if not strip.any():
        return np.stack((strip, strip))
    mantissa, exponent = math.frexp(np.abs(strip).max())
    unit, noise = 2.0 ** (exponent - 18), 2.0**-22 * np.abs(strip)  # of float32
    strip, exact = unit * np.rint(strip / unit), strip
    # The merge may have rounded the other way: near a tie, or if its exponent is another.
    is_unsure = (np.abs(strip - exact) > unit / 2 - noise) | (not 0.500001 < mantissa < 0.999999)
    left, values, right = np.linalg.svd(strip, full_matrices=False)
    # The second row of each of these is a little further on, which gives the slopes.
    sizes = values / _root_mean_square(values) + np.array([[0.0], [SLOPE_STEP]])
    shifted, root = sizes**2 + 1 / 64, math.sqrt(len(values))
    gains = sizes**4 / shifted**3 + 1.6 / root + max(0, 3 * cosine - 0.75)
    levels, bands = sizes * gains, 8 * sizes**28 / shifted**15 - 1
    growth, warmth = max(1, _root_mean_square(levels[0])), max(0, 1 - 16 / len(values) / version)
    flat = (left * (values * gains[0] / growth)) @ right

    shift = 2 * _root_mean_square(unit * is_unsure + noise) / _root_mean_square(strip)
    level_slopes, band_slopes = ((each[1] - each[0]) / SLOPE_STEP for each in (levels, bands))
    reach = shift * _root_mean_square(band_slopes) * np.array([-1, 0, 1])
    low, share, high = warmth * np.clip(bands[0].mean() + reach, 0, 1)
    gain = high * max(gains.max(), np.abs(level_slopes).max()) / growth + (1 - low) * scale
    error = unit / 2 * root * (gain + 2 * high) + (high - low) * np.abs(flat - scale * strip)
    error += high * shift * _root_mean_square(level_slopes) * np.abs(flat)
    return np.stack((share * flat + (1 - share) * scale * strip, error))


def _root_mean_square(values: Float64s) -> float:
    return float(np.linalg.norm(values)) / math.sqrt(values.size)
