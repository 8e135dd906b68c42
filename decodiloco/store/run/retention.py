"""Decides which blobs are kept and which may be deleted.

Three kinds may go: blobs of events below the horizon, deltas that no event names or will name, and
checkpoints that newer ones supersede. No event announces the last: it follows from `run.retention`
and from the CheckpointStored events of their successors.

`KeptStates` says which states of a run can still be rebuilt, according to its tape. The state at
merge N is each fragment's version right after that merge: parameters, momentum and residual. It is
whole until a horizon releases one of them. The opening's state is never released.

`OlderStates` decides which older states a horizon keeps: the pinned ones, the best, and a thinning
series. It sees only the merges whose versions are still kept, so it never chooses a state that is
gone.
"""

from __future__ import annotations

import re
from array import array
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeGuard

from decodiloco.config.settings import RetentionConfig
from decodiloco.store.keys import key_of_offer, manifests_of, origin_of_delta
from decodiloco.store.run.named_blobs import blobs_named_by
from streams.envelope import Envelope
from streams.event_parts import KEPT_MAX
from streams.events import (
    BuffersStored,
    CheckpointStored,
    DeltaOffered,
    DeltaRefused,
    Event,
    FragmentMerged,
    HorizonRaised,
    SnapshotStored,
)

BlobEvent = (
    DeltaOffered | DeltaRefused | FragmentMerged | CheckpointStored | SnapshotStored | BuffersStored
)

_WRONG_STEP_REASONS = ("counters", "unknown incarnation")  # such a refusal proves no step

RANGES_SHOWN_MAX = 40

STATES_BY_DEFAULT = 8


class PositionedBlobEvent(NamedTuple):
    """An event whose blobs are subject to retention, and its position."""

    position: int
    event: BlobEvent


@dataclass(frozen=True, slots=True)
class RetainedVersions:
    """What a run needs below its horizon, besides its opening.

    `open_offers` are the positions of offers still undecided at the horizon. Per fragment,
    `at_horizon` is the version from which merges are recomputed, and `newest` the latest version.
    """

    open_offers: Collection[int]
    at_horizon: Sequence[int]
    newest: Sequence[int]


def has_deletable_blobs(event: Event) -> TypeGuard[BlobEvent]:
    """Whether retention applies to an event's blobs. Openings and archives are never deleted."""
    return isinstance(event, BlobEvent)


def positions_kept(
    events: Iterable[PositionedBlobEvent], horizon: int, needs: RetainedVersions
) -> tuple[int, ...]:
    """The sorted positions of the events up to the horizon whose blobs are kept.

    These are the open offers; each fragment's version at the horizon and its newest two; and each
    learner's newest checkpoint, which its next incarnation or another learner may load.
    """
    needed: list[int] = []
    checkpoints: dict[str, int] = {}
    for position, event in events:
        if position > horizon:
            continue
        match event:
            case DeltaOffered() if position in needs.open_offers:
                needed.append(position)
            case FragmentMerged(fragment=fragment, version=version):
                if version == needs.at_horizon[fragment] or version >= needs.newest[fragment] - 1:
                    needed.append(position)
            case CheckpointStored(learner=learner):
                checkpoints[learner] = max(position, checkpoints.get(learner, 0))
            case _:
                pass
    return tuple(sorted((*needed, *checkpoints.values())))


def abandoned_deltas(
    run: str,
    listed: Iterable[str],
    events: Iterable[PositionedBlobEvent],
    horizon: int,
    ended: Mapping[str, int],
) -> list[str]:
    """The `listed` deltas that were refused or never offered, and that no offer can name any more.

    Age proves nothing: a refused delta may be offered again, and a message may be under way for any
    time. But admission refuses an incarnation that has ended, and a learner offers the copies of a
    fragment in the order of their steps. `ended` is, by learner, the position up to which its
    incarnations have ended; `events` must reach as far as the state from which that was taken.
    """
    named: list[str] = []
    passed_steps: dict[tuple[str, int, int], int] = {}
    for position, event in events:
        if isinstance(event, DeltaOffered):
            named.append(key_of_offer(run, event))
        elif not isinstance(event, DeltaRefused) or event.reason.startswith(_WRONG_STEP_REASONS):
            continue
        if position <= horizon:
            passed_steps[event.learner, event.incarnation, event.fragment] = event.learner_step

    def is_abandoned(key: str) -> bool:
        origin = origin_of_delta(run, key)
        return origin is not None and (
            origin.incarnation <= ended.get(origin.learner, 0)
            or origin.learner_step < passed_steps.get(origin[:3], 0)
        )

    return sorted(filter(is_abandoned, frozenset(listed).difference(named)))


def split_superseded(
    checkpoints: Sequence[CheckpointStored], keep: int, next_step_min: int
) -> tuple[list[CheckpointStored], list[CheckpointStored]]:
    """One learner's checkpoints, given in tape order, as those to delete and those to keep.

    A restarted learner repeats steps, and may store the same bytes under the same key again. So
    only steps below all kept ones are deleted, and below `next_step_min`, the lowest step that a
    future checkpoint can have.
    """
    assert keep >= 1
    limit = min([next_step_min, *(each.learner_step for each in checkpoints[-keep:])])
    return (
        [each for each in checkpoints if each.learner_step < limit],
        [each for each in checkpoints if each.learner_step >= limit],
    )


def checkpoint_keys(run: str, checkpoints: Iterable[CheckpointStored]) -> list[str]:
    """The keys of these checkpoints, with the blobs of all ranks."""
    return [key for each in checkpoints for key, _ in blobs_named_by(run, each)]


class KeptStates:
    """Follows a tape from its first record; needs 17 bytes per merge.

    `first_step` is the merge number of the opening's state: 0, unless the run is a fork.
    """

    def __init__(self, first_step: int = 0) -> None:
        self._first_step = first_step
        # All three are indexed by merges since the opening.
        self._positions = array("Q", [1])
        self._replaced_by = array("Q", [0])  # the next merge of the same fragment; 0 if none
        self._is_whole = bytearray([1])
        self._newest: dict[int, int] = {}  # by fragment
        self._kept: list[int] = []  # the merges that the newest horizon keeps
        self._above = 1  # the first merge above the newest horizon
        self.statistics: dict[int, BuffersStored] = {}  # those that are still stored, by position

    def add(self, envelope: Envelope) -> None:
        """Takes the next record of the tape."""
        event = envelope.event
        if type(event) is FragmentMerged:  # called per event; pydantic's isinstance is slow
            index = len(self._positions)
            if event.fragment in self._newest:
                self._replaced_by[self._newest[event.fragment]] = index
            self._newest[event.fragment] = index
            self._positions.append(envelope.position)
            self._replaced_by.append(0)
            self._is_whole.append(1)
        elif type(event) is BuffersStored:
            self.statistics[envelope.position] = event
        elif type(event) is HorizonRaised:
            above, kept = bisect_right(self._positions, event.position), frozenset(event.kept)
            below, self._kept, self._above = (*self._kept, *range(self._above, above)), [], above
            stored = self.statistics.items()
            self.statistics = {at: x for at, x in stored if at > event.position or at in kept}
            for index in below:
                if self._positions[index] in kept:
                    self._kept.append(index)
                else:
                    end = self._replaced_by[index] or len(self._is_whole)
                    self._is_whole[index:end] = bytes(end - index)

    def has(self, step: int) -> bool:
        """Whether this merge has happened and its state is whole."""
        index = step - self._first_step
        return 0 <= index < len(self._is_whole) and bool(self._is_whole[index])

    def ranges(self) -> list[tuple[int, int]]:
        """The first and the last merge of each stretch of whole states, oldest first."""
        return [
            (self._first_step + found.start(), self._first_step + found.end() - 1)
            for found in re.finditer(b"\x01+", self._is_whole)
        ]

    def describe(self) -> str:
        """The whole states as text, such as `0, 96, 240 and all from 480 to 1012`."""
        return describe_ranges(self.ranges())


def describe_ranges(ranges: list[tuple[int, int]]) -> str:
    """Stretches of merges as text; of very many, the oldest and the newest."""
    parts = [
        str(first) if first == last else f"all from {first} to {last}" for first, last in ranges
    ]
    if len(parts) > RANGES_SHOWN_MAX:
        parts[RANGES_SHOWN_MAX // 2 : -RANGES_SHOWN_MAX // 2] = ["..."]
    return " and ".join(filter(None, (", ".join(parts[:-1]), parts[-1])))


class OlderStates:
    """The whole states among the stored merges up to a horizon, given in tape order.

    `first_versions` are the opening's. `steps` are the merges whose states are whole, without the
    opening's and the horizon's, which stay anyway. `state_bytes` bounds the size of one state
    that is stored whole. One that is rebuilt takes more, which `bytes_to_keep` measures.
    """

    def __init__(
        self,
        events: Iterable[PositionedBlobEvent],
        horizon: int,
        first_versions: Sequence[int],
        bytes_to_keep: Callable[[Collection[int]], int] = lambda _: 0,
    ) -> None:
        self._bytes_to_keep = bytes_to_keep
        versions, sizes = list(first_versions), [0] * len(first_versions)
        self._merges: list[list[tuple[int, int]]] = [[] for _ in versions]  # step and position
        self._first_step = self._horizon_step = sum(versions)
        self.steps: list[int] = []
        self._statistics: dict[int, list[int]] = {}  # by step, the positions
        self._known_at: dict[int, int] = {}  # by step, the newest that had statistics by then
        newest = -1
        for position, event in events:
            if position <= horizon and isinstance(event, BuffersStored):
                self._statistics.setdefault(event.step, []).append(position)
                newest = max(newest, event.step)
            if position <= horizon and isinstance(event, FragmentMerged):
                self._merges[event.fragment].append((event.step, position))
                versions[event.fragment], self._horizon_step = event.version, event.step
                self._known_at[event.step] = newest
                size_bytes = sum(each.bytes for each in manifests_of(event) if each)
                sizes[event.fragment] = max(sizes[event.fragment], size_bytes)
                if sum(versions) == event.step:  # it is less if a version is deleted
                    self.steps.append(event.step)
        del self.steps[bisect_right(self.steps, self._horizon_step - 1) :]
        self.state_bytes = sum(sizes)

    def room_bytes(self, retention: RetentionConfig) -> int:
        """The most that the best state and the series take together."""
        if retention.states_mb is None:
            return STATES_BY_DEFAULT * self.state_bytes
        return retention.states_mb * 10**6

    def positions_of(self, steps: Iterable[int]) -> set[int]:
        """The positions of the merges that make up these whole states."""
        return {
            merges[count - 1][1]
            for step in steps
            for merges in self._merges
            if (count := bisect_right(merges, step, key=lambda merge: merge[0]))
        }

    def added_to(
        self, needed: Collection[int], retention: RetentionConfig, best: int | None, step: int
    ) -> tuple[int, ...]:
        """The `needed` positions and those of the states to keep when the run is at merge `step`.

        Only `needed` and the pins can make the result longer than KEPT_MAX.
        """
        fragments = len(self._merges)
        pinned = [each for each in self.steps if each in retention.pins]
        kept = {*needed, *self.positions_of(pinned)}
        # A fork's learner may store the opening's statistics again, under the same key.
        self._add_statistics(kept, [self._horizon_step, self._first_step, *pinned])
        count = self.room_bytes(retention) // max(1, self.state_bytes)
        count = max(0, min(count, (KEPT_MAX - len(kept)) // fragments))
        others = [each for each in self.steps if each not in pinned]
        chosen = self._choose(others, best, count, step)
        if retention.states_mb is not None:
            bytes_max = self._bytes_to_keep(kept) + self.room_bytes(retention)
            while self._bytes_to_keep(kept | self.positions_of(chosen)) > bytes_max:
                chosen = self._choose(others, best, len(chosen) - 1, step)
        kept |= self.positions_of(chosen)
        self._add_statistics(kept, chosen)
        return tuple(sorted(kept))

    def _choose(self, steps: Sequence[int], best: int | None, count: int, now: int) -> list[int]:
        """At most `count` of these merges: the best, and then ends of cycles."""
        chosen = [each for each in steps if each == best][:count]
        cycles = [each for each in steps if each % len(self._merges) == 0 and each != best]
        series = [self._first_step, *cycles, self._horizon_step]
        return chosen + thinned(series, count - len(chosen), now)

    def _add_statistics(self, kept: set[int], steps: Iterable[int]) -> None:
        """The running statistics for an export and a fork of each merge, while there is room."""
        for step in steps:
            last = max((each for each in self._statistics if each <= step), default=-1)
            for each in (last, self._known_at.get(step, -1)):
                kept.update(self._statistics.get(each, [])[: max(0, KEPT_MAX - len(kept))])


def thinned(steps: Sequence[int], count: int, now: int) -> list[int]:
    """At most `count` of the ascending `steps` between the first and the last.

    Drops the step whose neighbours have the smallest ratio of ages, so the ages of the rest are
    roughly geometric. That ratio only falls as the run goes on: no gap needs a dropped step later.
    """

    def ratio_around(index: int) -> float:
        return (now + 1 - series[index - 1]) / (now + 1 - series[index + 1])

    series = [steps[0], steps[-1]]
    for step in steps[1:-1]:
        series.insert(-1, step)
        if len(series) - 2 > count:
            del series[min(range(1, len(series) - 1), key=ratio_around)]
    return series[1:-1]
