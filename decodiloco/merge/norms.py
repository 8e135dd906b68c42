"""What the length of a whole delta is compared with: its window and the last versions.

Norms are per inner step. docs/explanation/gates.md has the rules as a table.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from decodiloco.exact import TILE_ELEMENTS, ordered_sum, square_sum
from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.order import MergeOrder
from decodiloco.merge.plan import COHORT_SIZE_MIN, HISTORY_VERSIONS, median
from decodiloco.merge.report import Report, append_version
from decodiloco.rules_versions import rules_of
from decodiloco.store.formats.tensors import TensorBlob

WARM_UP_GROWTH = 5.0  # times `norm_clip`: how far a single delta may outgrow a short history
REFERENCE_PEAK_SHARE = 0.1  # a fresh optimizer takes steps of the old size, also at convergence
CONVERGED_PEAK_SHARE = 0.05  # below this share of the peak, directions are noise


@dataclass(frozen=True, slots=True)
class WindowNorms:
    """The deltas of a window, and the fragment's `step_norms` and `peak_step_norm` before it.

    `scale` is the size of the parameters: a reference for a whole delta that `needs_scale`.
    """

    rules: int
    norms: tuple[float, ...]
    steps: tuple[int, ...]
    history: tuple[float, ...]
    peak: float
    scale: float = 0.0

    @property
    def needs_scale(self) -> bool:
        """Whether a delta has neither another one nor a full history to be compared with."""
        is_alone = len(self.norms) < COHORT_SIZE_MIN and not self._is_pair
        return rules_of(self.rules).guards_small_windows and is_alone and self._is_early

    @property
    def is_converged(self) -> bool:
        """Whether most deltas are too short for their direction to say anything."""
        return median(self.norms) < CONVERGED_PEAK_SHARE * self.peak

    def references(self) -> tuple[float, ...]:
        """For each delta, the norm that it may exceed `norm_extreme` times; 0 if unknown."""
        count = len(self.norms)
        if count >= COHORT_SIZE_MIN:
            found = [median(self.norms)] * count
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
        limits = [norm_clip * self._clip_reference(index) for index in range(len(self.norms))]
        return tuple(
            limit / norm if 0.0 < limit < norm else 1.0
            for limit, norm in zip(limits, self.norms, strict=True)
        )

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

    def next_history(self, norm_clip: float | None) -> tuple[tuple[float, ...], float]:
        """History and peak after this merge. The peak is a median, which no single merge sets."""
        clips = self.early_clips(norm_clip) or (1.0,) * len(self.norms)
        newest = median([norm * clip for norm, clip in zip(self.norms, clips, strict=True)])
        history = append_version(self.history, newest)
        if not rules_of(self.rules).tracks_peak_norm or len(history) < COHORT_SIZE_MIN:
            return history, self.peak
        return history, max(self.peak, median(history))

    @property
    def _is_early(self) -> bool:
        return len(self.history) < HISTORY_VERSIONS

    @property
    def _is_pair(self) -> bool:
        return len(self.norms) == 2 and min(self.norms) > 0.0

    def _reference(self, index: int) -> float:
        """Of two deltas, one with more steps may be further into its warm-up."""
        if not self._is_pair:
            return self._within_scale(index, self._expected_alone(index))
        other = self.norms[1 - index] * max(1.0, self.steps[index] / self.steps[1 - index])
        return max(other, median(self.history))

    def _clip_reference(self, index: int) -> float:
        """Of two deltas, one with fewer steps may be as long in all: many steps partly cancel."""
        if not self._is_pair:
            return self._within_scale(index, WARM_UP_GROWTH * self._expected_alone(index))
        other = self.norms[1 - index] * max(1.0, self.steps[1 - index] / self.steps[index])
        return max(other, median(self.history))

    def _within_scale(self, index: int, expected: float) -> float:
        return min(
            (each for each in (expected, self.scale / self.steps[index]) if each), default=0.0
        )

    def _expected_alone(self, index: int) -> float:
        """The first version may hold only the first step of a warm-up that starts at zero.

        The next n steps are then n / 2 times as long, on average.
        """
        if len(self.history) == 1:
            return self.history[0] * max(1.0, self.steps[index] / (2 * WARM_UP_GROWTH))
        return median(self.history)


def measure_window(
    order: MergeOrder,
    lengths: Sequence[float],
    steps: Sequence[int],
    report: Report | None,
    parameters: TensorBlob,
) -> WindowNorms:
    """The window of deltas with these whole norms. `report` and `parameters` precede the merge.

    Parameters may start at zero, so they count as at least 1 per element. They are read only for a
    delta that is longer than that.
    """
    window = WindowNorms(
        order.rules,
        tuple(length / count for length, count in zip(lengths, steps, strict=True)),
        tuple(steps),
        history=report.step_norms if report else (),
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
