"""The schedule of faults, determined by a seed.

Each period has a mix of faults with different targets, and one period in four has none. Kinds are
drawn from a shuffled deck, so none repeats until all have occurred.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

MIX_MAX = 3
QUIET_EVERY = 4
ONE_LEARNER = "one learner"
ALL = "all"


@dataclass(frozen=True, slots=True)
class FaultKind:
    """A kind of fault: the components that it affects, and the range of its duration."""

    name: str
    touches: tuple[str, ...]
    seconds: tuple[float, float] = (0.0, 0.0)


KINDS = (
    FaultKind("kill a learner", (ONE_LEARNER,), (0.0, 3.0)),
    FaultKind("kill the leading syncer", ("syncers",)),
    FaultKind("kill the standby", ("syncers",)),
    FaultKind("kill both syncers", ("syncers",), (0.0, 3.0)),
    FaultKind("kill all learners", ("learners",), (0.0, 3.0)),
    FaultKind("kill half of the learners", ("learners",), (1.0, 4.0)),
    FaultKind("kill everything", (ALL,), (0.0, 2.0)),
    FaultKind("spot notice to a learner", (ONE_LEARNER,), (0.0, 3.0)),
    FaultKind("stop the leading syncer", ("syncers",), (5.0, 8.0)),
    FaultKind("stop a learner", (ONE_LEARNER,), (3.0, 10.0)),
    FaultKind("slow a learner", (ONE_LEARNER,), (8.0, 14.0)),
    FaultKind("clone a learner", (ONE_LEARNER,), (8.0, 12.0)),
    FaultKind("a second syncer of one id", ("syncers",), (6.0, 9.0)),
    FaultKind("restart nats-server", ("nats",)),
    FaultKind("kill nats-server", ("nats",), (0.0, 3.0)),
    FaultKind("no nats-server", ("nats",), (60.0, 60.0)),
    FaultKind("nats-server's disk is full", ("nats",), (3.0, 6.0)),
    FaultKind("the store's disk is full", ("store",), (3.0, 8.0)),
    FaultKind("kill the store", ("store",), (0.0, 3.0)),
    FaultKind("the store answers 500", ("store",), (4.0, 8.0)),
    FaultKind("the store answers 503", ("store",), (4.0, 8.0)),
    FaultKind("the store is slow", ("store",), (4.0, 8.0)),
    FaultKind("answers of the store are cut", ("store",), (4.0, 8.0)),
    FaultKind("answers to puts are lost", ("store",), (4.0, 8.0)),
    FaultKind("deltas vanish", ("store",), (6.0, 8.0)),
    FaultKind("deltas are altered", ("store",), (6.0, 8.0)),
    FaultKind("messages are duplicated", ("nats",)),
    FaultKind("old messages are replayed", ("nats",)),
    FaultKind("a learner's connection is slow", (ONE_LEARNER,), (6.0, 12.0)),
    FaultKind("a learner's connection is cut", (ONE_LEARNER,), (4.0, 12.0)),
    FaultKind("a learner receives nothing", (ONE_LEARNER,), (4.0, 8.0)),
    FaultKind("the leading syncer's connection is cut", ("syncers",), (4.0, 8.0)),
    FaultKind("poison: not a number", ("rogue",), (10.0, 14.0)),
    FaultKind("poison: a thousand times the norm", ("rogue",), (10.0, 14.0)),
    FaultKind("poison: another shape", ("rogue",), (10.0, 14.0)),
    FaultKind("the store answers 403", ("store",), (5.0, 12.0)),
    FaultKind("restart nats-server on a full disk", ("nats",), (6.0, 12.0)),
    FaultKind("restart on an old log", (ALL,)),
    FaultKind("restart on an empty log", (ALL,)),
    FaultKind("a learner blows up", (ONE_LEARNER,), (1.0, 6.0)),
    FaultKind("a learner's loss is not a number", (ONE_LEARNER,), (4.0, 8.0)),
)
BY_NAME = {kind.name: kind for kind in KINDS}


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """One fault: its target, offset in the period, duration, and a seed for its own choices."""

    kind: str
    target: str
    offset_seconds: float
    seconds: float
    seed: int


def draw_plan(
    seed: int,
    periods: int,
    learners: Sequence[str],
    kinds: Sequence[FaultKind] = KINDS,
    longest_seconds: float = 60.0,
) -> tuple[tuple[PlannedFault, ...], ...]:
    """One mix of faults per period, possibly empty. `longest_seconds` bounds each fault."""
    rng = Random(seed)
    deck: list[FaultKind] = []
    plan: list[tuple[PlannedFault, ...]] = []
    quiet = 0
    for number in range(periods):
        if number % QUIET_EVERY == 0:
            quiet = number + rng.randrange(QUIET_EVERY)
        if number == quiet:
            plan.append(())
            continue
        mix = _draw_mix(rng, deck, kinds, rng.randint(1, MIX_MAX))
        plan.append(_faults(rng, mix, learners, longest_seconds))
    return tuple(plan)


def _draw_mix(
    rng: Random, deck: list[FaultKind], kinds: Sequence[FaultKind], most: int
) -> list[FaultKind]:
    """Draws kinds with different targets. Conflicting kinds go back for the next period."""
    mix: list[FaultKind] = []
    waiting: list[FaultKind] = []
    while len(mix) < most:
        if not deck:
            if mix:
                break
            deck.extend(kinds)
            rng.shuffle(deck)
        kind = deck.pop()
        if all(_apart(kind, other) for other in mix):
            mix.append(kind)
        else:
            waiting.append(kind)
            if len(waiting) > MIX_MAX:
                break
    deck.extend(reversed(waiting))
    return mix


def _apart(kind: FaultKind, other: FaultKind) -> bool:
    mine, theirs = set(kind.touches), set(other.touches)
    if ALL in mine | theirs:
        return False
    if {ONE_LEARNER, "learners"} == (mine | theirs):
        return False
    return mine == theirs == {ONE_LEARNER} or not mine & theirs


def _faults(
    rng: Random, mix: Sequence[FaultKind], learners: Sequence[str], longest_seconds: float
) -> tuple[PlannedFault, ...]:
    free = list(learners)
    rng.shuffle(free)
    faults = []
    for kind in mix:
        least, most = (min(each, longest_seconds) for each in kind.seconds)
        faults.append(
            PlannedFault(
                kind=kind.name,
                target=free.pop() if ONE_LEARNER in kind.touches else kind.touches[0],
                offset_seconds=round(rng.uniform(0.0, 3.0), 3),
                seconds=round(rng.uniform(least, most), 3),
                seed=rng.randrange(2**32),
            )
        )
    return tuple(faults)
