"""Plans what a new horizon keeps of the events below it. Pure.

In this order, so that the last give way if there is no room:

    in use      pending deltas, each learner's newest checkpoint, and of each fragment the version
                at the horizon and the newest two
    pinned      the states of `retention.pins`
    best        the best state that is still kept
    series      ends of cycles, which thin out with age

A state comes with its running statistics. Only states that are still kept are ever chosen.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Sequence
from operator import attrgetter

from decodiloco.config.settings import RetentionConfig
from decodiloco.protocol.state import RunState
from decodiloco.retention.inventory import Inventory, Merge
from decodiloco.rules_versions import rules_of
from streams.event_parts import KEPT_MAX

STATES_BY_DEFAULT = 8


def wanted_retention(state: RunState) -> RetentionConfig:
    """What a live run keeps. Under rules 1 and 2 it has no older states."""
    if rules_of(state.rules).can_be_steered:
        return state.config.retention
    return state.config.retention.model_copy(update={"states_mb": 0, "pins": ()})


def plan_horizon(
    inventory: Inventory,
    horizon: int,
    pending_deltas: Collection[int],
    retention: RetentionConfig,
    fragments: int,
    now: int,
) -> tuple[int, ...]:
    """The sorted positions that a horizon keeps if it is raised when the run is at merge `now`.

    `pending_deltas` are the positions of those that were undecided at the horizon. Only what is in
    use and the pins can make the result longer than KEPT_MAX.
    """
    past = _Past(inventory, horizon)
    pinned = [older for older in past.older_merges if older in retention.pins]
    kept = positions_in_use(inventory, horizon, pending_deltas) | past.merges_of(pinned)
    # A fork's learner may store the initial statistics again, under the same key.
    _add_as_room_allows(kept, past.statistics_of([past.last_merge, inventory.first_step, *pinned]))

    state_bytes = whole_state_bytes(inventory)
    room_bytes = older_states_bytes_max(retention, state_bytes)
    count = min(room_bytes // max(1, state_bytes), (KEPT_MAX - len(kept)) // fragments)
    chosen = past.best_and_series(max(0, count), pinned, fragments, now)
    if retention.states_mb is not None:  # a state that is rebuilt takes more than a stored one
        bytes_max = inventory.bytes_to_keep(kept) + room_bytes
        while inventory.bytes_to_keep(kept | past.merges_of(chosen)) > bytes_max:
            chosen = past.best_and_series(len(chosen) - 1, pinned, fragments, now)
    kept |= past.merges_of(chosen)
    _add_as_room_allows(kept, past.statistics_of(chosen))
    return tuple(sorted(kept))


def positions_in_use(
    inventory: Inventory, horizon: int, pending_deltas: Collection[int]
) -> set[int]:
    """The events that learners and the syncer may still read, up to the horizon."""
    in_use = [*pending_deltas]
    for merges in _by_fragment(inventory.merges.values()):
        below = [merge for merge in merges if merge.position <= horizon]
        in_use += [merge.position for merge in (*below[-1:], *merges[-2:])]
    checkpoints = inventory.checkpoints.items()
    newest = {learner: position for position, learner in checkpoints if position <= horizon}
    in_use += newest.values()
    return {position for position in in_use if position <= horizon}


def merges_of_state(inventory: Inventory, number: int) -> list[int]:
    """The positions of the merges that make up a kept state."""
    return sorted(_Past(inventory, inventory.position).merges_of([number]))


def whole_state_bytes(inventory: Inventory) -> int:
    """The most that a state takes if all its versions are stored whole."""
    fragments = _by_fragment(inventory.merges.values())
    return sum(max(merge.version_bytes for merge in merges) for merges in fragments)


def older_states_bytes_max(retention: RetentionConfig, state_bytes: int) -> int:
    """The most that the best state and the series take together."""
    if retention.states_mb is None:
        return STATES_BY_DEFAULT * state_bytes
    return retention.states_mb * 10**6


class _Past:
    """The merges and running statistics up to a horizon.

    `last_merge` is the merge at the horizon. `older_merges` are the kept states between the initial
    one and that, both of which stay anyway.
    """

    def __init__(self, inventory: Inventory, horizon: int) -> None:
        merges = [merge for merge in inventory.merges.values() if merge.position <= horizon]
        self.last_merge = merges[-1].step if merges else inventory.first_step
        self.older_merges = [
            merge.step for merge in merges[:-1] if inventory.states.has(merge.step)
        ]
        self._inventory = inventory
        self._horizon = horizon
        self._fragments = _by_fragment(merges)
        self._merged_at = {merge.step: merge.position for merge in merges}

    def best_and_series(
        self, count: int, pinned: Collection[int], fragments: int, now: int
    ) -> list[int]:
        """At most `count` of the older states without a pin: the best, then ends of cycles."""
        best = self._inventory.best().kept
        numbers = [number for number in self.older_merges if number not in pinned]
        chosen = [number for number in numbers if best and number == best.step][:count]
        cycles = [number for number in numbers if number % fragments == 0 and number not in chosen]
        series = [self._inventory.first_step, *cycles, self.last_merge]
        return chosen + thinned(series, count - len(chosen), now)

    def merges_of(self, numbers: Iterable[int]) -> set[int]:
        """The positions of the merges that make up the states at these merge numbers."""
        merged_at = set()
        for number in numbers:
            for merges in self._fragments:
                count = bisect_right(merges, number, key=attrgetter("step"))
                if count:  # otherwise the state has the fragment's initial version
                    merged_at.add(merges[count - 1].position)
        return merged_at

    def statistics_of(self, numbers: Iterable[int]) -> list[int]:
        """The positions of the running statistics that an export or a fork of these states takes.

        An export takes the nearest, and a fork the newest that were recorded by then.
        """
        stored = {at: event.step for at, event in self._inventory.states.statistics.items()}
        positions = []
        for number in numbers:
            merged_at = self._merged_at.get(number, 0)
            distance = min((abs(other - number) for other in stored.values()), default=0)
            earlier = max((other for other in stored.values() if other <= number), default=None)
            recorded = max((other for at, other in stored.items() if at < merged_at), default=None)
            wanted = (number - distance, number + distance, earlier, recorded)
            positions += [at for at, other in stored.items() if other in wanted]
        return [position for position in positions if position <= self._horizon]


def thinned(numbers: Sequence[int], count: int, now: int) -> list[int]:
    """At most `count` of the ascending merge `numbers` between the first and the last.

    Drops the merge whose neighbours have the smallest ratio of ages, so the ages of the rest are
    roughly geometric. That ratio only falls as the run goes on: no gap needs a dropped one later.
    """

    def ratio_around(index: int) -> float:
        return (now + 1 - series[index - 1]) / (now + 1 - series[index + 1])

    series = [numbers[0], numbers[-1]]
    for number in numbers[1:-1]:
        series.insert(-1, number)
        if len(series) - 2 > count:
            del series[min(range(1, len(series) - 1), key=ratio_around)]
    return series[1:-1]


def _by_fragment(merges: Iterable[Merge]) -> list[list[Merge]]:
    groups: dict[int, list[Merge]] = {}
    for merge in merges:
        groups.setdefault(merge.fragment, []).append(merge)
    return list(groups.values())


def _add_as_room_allows(kept: set[int], positions: Iterable[int]) -> None:
    for position in positions:
        if len(kept) < KEPT_MAX:
            kept.add(position)
