"""Which states of a run can still be rebuilt according to its tape, and which is the best.

The state at merge N is each fragment's version right after that merge: parameters, momentum and
residual. It is kept until a horizon releases one of them. The initial state is never released.
"""

from __future__ import annotations

import re
from array import array
from bisect import bisect_right
from collections.abc import Callable, Sequence
from typing import NamedTuple

from streams.envelope import Envelope
from streams.events import BuffersStored, EvaluationReported, FragmentMerged, HorizonRaised

RANGES_SHOWN_MAX = 40


class KeptStates:
    """Follows a tape from its first record; needs 17 bytes per merge.

    `first_step` is the merge number of the initial state: 0, unless the run is a fork.
    """

    _first_step: int
    # All three are indexed by merges since the run's creation.
    _positions: array[int]
    _replaced_by: array[int]  # the next merge of the same fragment; 0 if none
    _is_whole: bytearray
    _newest: dict[int, int]  # by fragment
    _kept: list[int]  # the merges that the newest horizon keeps
    _above: int  # the first merge above the newest horizon
    statistics: dict[int, BuffersStored]  # those that are still stored, by position

    def __init__(self, first_step: int = 0) -> None:
        self._first_step = first_step
        self._positions = array("Q", [1])
        self._replaced_by = array("Q", [0])
        self._is_whole = bytearray([1])
        self._newest = {}
        self._kept = []
        self._above = 1
        self.statistics = {}

    def add(self, envelope: Envelope) -> None:
        """Takes the next record of the tape."""
        event = envelope.event
        if type(event) is FragmentMerged:  # called per event; pydantic's isinstance is slow
            self._add_merge(event.fragment, envelope.position)
        elif type(event) is BuffersStored:
            self.statistics[envelope.position] = event
        elif type(event) is HorizonRaised:
            self._release(event.position, frozenset(event.kept))

    def has(self, merge: int) -> bool:
        """Whether this merge has happened and its state is kept."""
        index = merge - self._first_step
        return 0 <= index < len(self._is_whole) and bool(self._is_whole[index])

    def ranges(self) -> list[tuple[int, int]]:
        """The first and the last merge of each stretch of kept states, oldest first."""
        return [
            (self._first_step + found.start(), self._first_step + found.end() - 1)
            for found in re.finditer(b"\x01+", self._is_whole)
        ]

    def describe(self) -> str:
        """The kept states as text, such as `0, 96, 240 and all from 480 to 1012`."""
        return describe_ranges(self.ranges())

    def _add_merge(self, fragment: int, position: int) -> None:
        index = len(self._positions)
        if fragment in self._newest:
            self._replaced_by[self._newest[fragment]] = index
        self._newest[fragment] = index
        self._positions.append(position)
        self._replaced_by.append(0)
        self._is_whole.append(1)

    def _release(self, horizon: int, kept: frozenset[int]) -> None:
        """A released version costs every state until its fragment's next merge."""
        above = bisect_right(self._positions, horizon)
        below = [*self._kept, *range(self._above, above)]
        self._above = above
        self._kept = []
        for index in below:
            if self._positions[index] in kept:
                self._kept.append(index)
            else:
                end = self._replaced_by[index] or len(self._is_whole)
                self._is_whole[index:end] = bytes(end - index)
        self.statistics = {
            position: event
            for position, event in self.statistics.items()
            if position > horizon or position in kept
        }


class BestStates(NamedTuple):
    """The best evaluation, and the best one whose state is kept. Mostly they are the same."""

    overall: EvaluationReported | None
    kept: EvaluationReported | None


def find_best(
    evaluations: Sequence[EvaluationReported], is_kept: Callable[[int], bool]
) -> BestStates:
    """The best is the earliest merge with the lowest loss on the validation data that came last.

    Losses on other data cannot be compared with those.
    """
    comparable = [
        evaluation
        for evaluation in evaluations
        if evaluation.dataset_digest == evaluations[-1].dataset_digest
    ]
    comparable.sort(key=lambda evaluation: (evaluation.loss, evaluation.step))
    kept = (evaluation for evaluation in comparable if is_kept(evaluation.step))
    return BestStates(next(iter(comparable), None), next(kept, None))


def describe_ranges(ranges: Sequence[tuple[int, int]]) -> str:
    """Stretches of merges as text; of very many, the oldest and the newest."""
    parts = [
        str(first) if first == last else f"all from {first} to {last}" for first, last in ranges
    ]
    if len(parts) > RANGES_SHOWN_MAX:
        parts[RANGES_SHOWN_MAX // 2 : -RANGES_SHOWN_MAX // 2] = ["..."]
    return " and ".join(filter(None, (", ".join(parts[:-1]), parts[-1])))
