"""What the length of a whole delta is compared with: its window and the last versions.

Norms are per inner step. docs/explanation/gates.md has the rules as a table.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from decodiloco.exact import TILE_ELEMENTS, ordered_sum, square_sum
from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.order import MergeOrder
from decodiloco.merge.plan import COHORT_SIZE_MIN, HISTORY_VERSIONS, WORKING_SHARE, median
from decodiloco.merge.report import Report, append_version
from decodiloco.rules_versions import rules_of
from decodiloco.store.formats.tensors import TensorBlob

WARM_UP_GROWTH = 5.0  # times `norm_clip`: how far a single delta may outgrow a short history
REFERENCE_PEAK_SHARE = 0.1  # a fresh optimizer takes steps of the old size, also at convergence
CONVERGED_PEAK_SHARE = 0.05  # below this share of the peak, directions are noise
WAKING_SCALE_SHARE = 0.02  # times `norm_extreme`: the first work may be twice the parameters' size
STRETCH_STEPS_MAX = 32  # times the usual steps, which cannot be verified


@dataclass(frozen=True)
class WindowNorms:
    """The deltas of a window, and the fragment's `step_norms` and `peak_step_norm` before it.

    `scale` is the size of the parameters: a reference for a whole delta that `needs_scale`.
    `peers` are the norms of the deltas that are not idle, by index. They and the `history` are
    scaled up to the window's highest activity (`decodiloco.merge.activity`).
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
        return self._median < CONVERGED_PEAK_SHARE * self.peak

    def has_direction(self, index: int) -> bool:
        """Idle deltas all point the way of weight decay. A long one is judged all the same."""
        return index in self.peers or self.norms[index] > WORKING_SHARE * self._median > 0

    def references(self) -> tuple[float, ...]:
        """For each delta, the norm that it may exceed `norm_extreme` times; 0 if unknown."""
        count = len(self.norms)
        if self._is_cohort:
            found = [self._median] * count
        elif not rules_of(self.rules).guards_small_windows:
            found = [0.0 if self._is_early else median(self.history)] * count
        else:
            found = [self._reference(index) for index in range(count)]
        return tuple(max(each, REFERENCE_PEAK_SHARE * self.peak) for each in found)

    def early_clips(self, norm_clip: float | None) -> tuple[float, ...]:
        """Factors for whole deltas while tensors have no limit of their own; otherwise none."""
        is_guarded = len(self.norms) >= COHORT_SIZE_MIN or not self._is_early
        if not rules_of(self.rules).guards_small_windows or norm_clip is None or is_guarded:
            return ()
        return self._whole_clips(norm_clip, 0.0)

    def uneven_clips(self, norm_clip: float | None) -> tuple[float, ...]:
        """Factors for whole deltas, for tensors whose usual norm is that of idle ones.

        What wakes up may move as fast as the fragment once did, though the rest has converged.
        """
        return () if norm_clip is None else self._whole_clips(norm_clip, self.peak)

    def stretches(self, past_steps: Sequence[float]) -> tuple[float, ...]:
        """How much longer than the median each delta may be for its steps: their ratio to the 3/4.

        That is between a random walk and a straight line.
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

        The peak is a median, which no single merge sets. After a rest there may be no median, so
        the shortest delta that works counts too.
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
        """Of two deltas, one with more steps may be further into its warm-up."""
        if (at := self._other(index)) is not None:
            other = self.peers[at] * max(1.0, self.steps[index] / self.steps[at])
            return max(other, median(self.history))
        if not self._past and (self.history or len(self.peers) < len(self.norms)):
            return WAKING_SCALE_SHARE * self.scale / self.steps[index]
        return self._within_scale(index, self._expected_alone(index))

    def _clip_reference(self, index: int) -> float:
        """Of two deltas, one with fewer steps may be as long in all: many steps partly cancel."""
        if self._is_cohort:
            return max(self._median, median(self.history))
        if (at := self._other(index)) is None:
            return self._within_scale(index, WARM_UP_GROWTH * self._expected_alone(index))
        other = self.peers[at] * max(1.0, self.steps[at] / self.steps[index])
        return max(other, median(self.history))

    def _within_scale(self, index: int, expected: float) -> float:
        return min(
            (each for each in (expected, self.scale / self.steps[index]) if each), default=0.0
        )

    def _expected_alone(self, index: int) -> float:
        """The first version may hold only the first step of a warm-up that starts at zero.

        The next n steps are then n / 2 times as long, on average.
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
    return replace(window, scale=math.sqrt(max(squares, order.elements)))
