"""Time to reach a token budget with preemptible extra capacity.

B base learners are always available, and an `Availability` adds extra ones over time. Decoupled
learners join while the others train. A data-parallel job stops for every resize.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from decodiloco.config.availability import Availability

BUDGET_ROUNDING = 1e-12


class _Arrival(NamedTuple):
    """Extra learners that came together, and when they start training."""

    ready_at: float
    learners: float


@dataclass(frozen=True, slots=True)
class ScavengingOutcome:
    """Time relative to the base cluster alone, and learner time by class (summing to 1)."""

    relative_time: float
    shares: dict[str, float]
    changes: int


def extra_by_work(base: float, extra: float, period_seconds: float) -> Availability:
    """A cycle of day and night in which `extra` learners help the `base` with half the work.

    This is the paper's section 5.3. The base alone would do a cycle's work in `period_seconds`. It
    does half of it alone, and the other half takes base / (base + extra) as long.
    """
    half = period_seconds / 2.0
    return Availability(((half, 0.0), (half * base / (base + extra), extra)))


def extra_by_clock(extra: float, period_seconds: float, share: float) -> Availability:
    """Extra capacity during this share of each period, at its end."""
    return Availability(((period_seconds * (1 - share), 0.0), (period_seconds * share, extra)))


def simulate_decoupled(
    base: float, availability: Availability, budget_seconds: float, join_seconds: float
) -> ScavengingOutcome:
    """Simulates how long a fixed amount of work takes with preemptible extra learners.

    The `base` learners alone would take `budget_seconds`. A new learner starts training after
    `join_seconds`, without stopping the others. The newest are preempted first. Work and the time
    lost to `joining` are in learner-seconds.
    """
    budget = base * budget_seconds
    now = 0.0
    done = 0.0
    joining = 0.0
    changes = 0
    present: list[_Arrival] = []  # oldest first
    for length, learners in availability.repeated_spans():
        extra = sum(count for _, count in present)
        if learners != extra:
            changes += 1
        if learners > extra:
            present.append(_Arrival(now + join_seconds, learners - extra))
        else:
            _remove_newest(present, extra - learners)
        end = now + length
        for begin, stop in _split_where_ready(now, end, present):
            ready = base + sum(count for ready_at, count in present if ready_at <= begin)
            allocated = base + sum(count for _, count in present)
            if done + ready * (stop - begin) >= budget:
                stop = begin + (budget - done) / ready
                joining += (allocated - ready) * (stop - begin)
                return _outcome(stop, budget, budget_seconds, changes, {"joining": joining})
            done += ready * (stop - begin)
            joining += (allocated - ready) * (stop - begin)
        now = end
    raise AssertionError("an availability never ends")


def simulate_data_parallel(
    base: float,
    availability: Availability,
    budget_seconds: float,
    resize_seconds: float,
    extended_step: float = 1.0,
) -> ScavengingOutcome:
    """Simulates how long a data-parallel job takes with preemptible extra learners.

    The `base` learners alone would take `budget_seconds`. The job stops for `resize_seconds`
    whenever their number changes. With extra learners, the wider all-reduce makes each step
    `extended_step` times as long. The availability repeats until the work is done.
    """
    budget = base * budget_seconds
    now = 0.0
    done = 0.0
    resizing = 0.0  # learner seconds lost to resizes
    slower = 0.0  # and to longer steps
    resize_left = 0.0
    extra = 0.0
    changes = 0
    while True:
        done_before = done
        changes_before = changes
        for length, learners in availability.spans:
            if learners != extra:
                changes += 1
                resize_left = resize_seconds
                extra = learners
            size = base + extra
            rate = size / (extended_step if extra else 1.0)
            stopped = min(resize_left, length)
            resize_left -= stopped
            trained = min(length - stopped, (budget - done) / rate)
            done += rate * trained
            resizing += size * stopped
            slower += (size - rate) * trained
            now += stopped + trained
            badput = {"resizing": resizing, "slower": slower}
            if done >= budget - BUDGET_ROUNDING * budget:
                return _outcome(now, budget, budget_seconds, changes, badput)
            now += length - stopped - trained
        if done == done_before and changes > changes_before:  # a full period without progress
            return _outcome(math.inf, budget, budget_seconds, changes, badput)


def _outcome(
    now: float, budget: float, budget_seconds: float, changes: int, badput: dict[str, float]
) -> ScavengingOutcome:
    total = budget + math.fsum(badput.values())
    shares = {"useful": budget / total, **{kind: spent / total for kind, spent in badput.items()}}
    return ScavengingOutcome(now / budget_seconds, shares, changes)


def _remove_newest(present: list[_Arrival], count: float) -> None:
    while count > 0.0 and present:
        ready_at, extra = present.pop()
        if extra > count:
            present.append(_Arrival(ready_at, extra - count))
        count -= extra


def _split_where_ready(
    begin: float, end: float, present: Sequence[_Arrival]
) -> Iterator[tuple[float, float]]:
    """Splits [begin, end) at the times when a new learner starts training."""
    cuts = sorted(ready_at for ready_at, _ in present if begin < ready_at < end)
    edges = [begin, *cuts, end]
    yield from pairwise(edges)
