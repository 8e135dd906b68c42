"""The fault plan of a soak: reproducible, complete, and free of conflicting faults."""

from __future__ import annotations

import pytest

from tests.chaos.soak.plan import (
    ALL,
    BY_NAME,
    KINDS,
    MIX_MAX,
    ONE_LEARNER,
    QUIET_EVERY,
    PlannedFault,
    draw_plan,
)

LEARNERS = ("a", "b", "c", "d")
SEEDS = range(10)


def plan_of(seed: int, periods: int = 80) -> tuple[tuple[PlannedFault, ...], ...]:
    return draw_plan(seed, periods, LEARNERS)


def test_the_seed_determines_the_plan():
    assert plan_of(7) == plan_of(7)
    assert plan_of(7) != plan_of(8)


@pytest.mark.parametrize("seed", SEEDS)
def test_one_period_in_four_is_quiet(seed):
    plan = plan_of(seed)
    for first in range(0, len(plan), QUIET_EVERY):
        assert sum(not mix for mix in plan[first : first + QUIET_EVERY]) == 1


@pytest.mark.parametrize("seed", SEEDS)
def test_no_kind_comes_twice_before_all_came_once(seed):
    names = [fault.kind for mix in plan_of(seed) for fault in mix]
    assert set(names[: len(KINDS) + 2 * MIX_MAX]) == set(BY_NAME)


@pytest.mark.parametrize("seed", SEEDS)
def test_faults_of_one_mix_touch_different_things(seed):
    for mix in plan_of(seed):
        touched = [touch for fault in mix for touch in BY_NAME[fault.kind].touches]
        apart = [touch for touch in touched if touch != ONE_LEARNER]
        assert len(apart) == len(set(apart))
        assert ALL not in touched or len(mix) == 1
        assert not {ONE_LEARNER, "learners"} <= set(touched)
        hurt = [fault.target for fault in mix if fault.target in LEARNERS]
        assert len(hurt) == len(set(hurt))


def test_no_fault_lasts_longer_than_is_allowed():
    plan = draw_plan(3, 80, LEARNERS, longest_seconds=5.0)
    assert max(fault.seconds for mix in plan for fault in mix) == 5.0


def test_a_narrowed_plan_has_only_the_kinds_that_were_asked_for():
    kinds = [kind for kind in KINDS if kind.touches == ("nats",)]
    plan = draw_plan(3, 40, LEARNERS, kinds)
    assert {fault.kind for mix in plan for fault in mix} == {kind.name for kind in kinds}
