"""How a soak computes uptime and stalls."""

from __future__ import annotations

import pytest

from tests.chaos.soak.stepping import EDGES, bins, gaps_of, stepping, steps_by_incarnation

PACE = 0.25


def test_steps_on_pace_have_no_stalls():
    stats = stepping([PACE] * 100, PACE)
    assert (stats.share, stats.steps, stats.uptime_seconds) == (1.0, 100, 25.0)


def test_a_late_step_is_a_stall_for_all_that_exceeds_the_pace():
    stats = stepping([PACE] * 39 + [PACE + 1.0], PACE)
    assert stats.stalled_seconds == pytest.approx(1.0)
    assert stats.share == pytest.approx(10 / 11)
    assert stats.longest_gap_seconds == 1.25


def test_an_early_step_does_not_offset_a_stall():
    assert stepping([2 * PACE, 0.0], PACE).stalled_seconds == pytest.approx(PACE)


def test_time_in_which_a_process_was_stopped_is_not_uptime():
    assert gaps_of([0.0, 0.25, 5.5], [(0.3, 5.3)]) == [0.25, pytest.approx(0.25)]
    assert gaps_of([0.0, 1.0], [(-5.0, 0.5), (0.75, 9.0)]) == [pytest.approx(0.25)]


def test_the_time_between_two_incarnations_is_no_gap():
    journal = [
        {"pid": 10, "at": 0.0},
        {"at": 0.0},
        {"at": 0.25},
        {"left": "preempted", "at": 0.3},
        {"pid": 11, "at": 60.0},
        {"at": 60.0},
        {"finished": True, "at": 61.0},
    ]
    assert steps_by_incarnation(journal) == [[0.0, 0.25], [60.0]]


def test_no_step_at_all_is_no_stall():
    assert stepping([], PACE).share == 1.0


def test_every_gap_is_in_one_bin_of_the_histogram():
    gaps = [edge * PACE for edge in EDGES] + [100.0]
    stats = stepping(gaps, PACE)
    assert stats.histogram == (1,) * len(bins(PACE))
