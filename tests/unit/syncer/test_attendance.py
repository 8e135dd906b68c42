"""The share of the cluster that a window holds."""

import pytest

from decodiloco.protocol.merge_input import merge_order
from decodiloco.protocol.shares import EXPECTED_VERSIONS_MAX, participation_of
from streams.value import replace
from tests.support.syncer_driver import with_learners


def after_a_full_round(method="isotropic"):
    """Learner c is twice as fast as a and b."""
    run = with_learners("abc", outer={"method": method, "lr": 1.0, "momentum": 0.5})
    number = run.open_round()
    for name, seconds in (("a", 1.0), ("b", 1.0), ("c", 0.5)):
        run.answer(name, number, step_seconds=seconds)
    run.close_and_merge(number)
    return run


def window_of_a(run):
    number = run.open_round()
    run.answer("a", number, step_seconds=1.0)
    run.close_window(number)
    return number


@pytest.mark.parametrize(("method", "expected"), [("isotropic", 0.25), ("nesterov", 1.0)])
def test_absent_learners_count_by_their_speed_as_of_the_closing_of_the_window(method, expected):
    run = after_a_full_round(method)
    number = window_of_a(run)
    run.lose("c")
    assert merge_order(run.state, number).attendance == expected


def test_a_learner_that_is_lost_or_has_offered_nothing_is_not_missed():
    run = after_a_full_round()
    run.lose("c")
    run.join("d")
    number = window_of_a(run)
    assert merge_order(run.state, number).attendance == 0.5


def test_learners_that_hang_do_not_shorten_the_step_for_ever():
    run = after_a_full_round()
    number = window_of_a(run)
    later = tuple(replace(each, version=EXPECTED_VERSIONS_MAX) for each in run.state.fragments)
    state = replace(run.state, fragments=later)
    assert participation_of(state, state.rounds[number].fragment, ["a"]) == 1.0
