"""The pending commands of a state, and the pace that sets their delays."""

from __future__ import annotations

import pytest

from decodiloco.protocol.commands import (
    BeginClosing,
    CloseRun,
    CloseWindow,
    DeclareLost,
    MergeFragment,
    OpenRound,
    StoreSnapshot,
    pending_commands,
)
from decodiloco.protocol.machine import initial_state
from decodiloco.protocol.pace import moving_average, pace_of, quantile
from tests.support.builders import closing
from tests.support.syncer_driver import SyncerDriver, opening_of, with_learners, with_open_round


def test_no_command_is_pending_before_a_learner_joins():
    assert pending_commands(initial_state(opening_of())) == ()
    assert pending_commands(SyncerDriver().state) == ()


def test_rounds_begin_when_enough_learners_have_joined():
    driver = with_learners("a", learners_min=2)
    assert pending_commands(driver.state) == (DeclareLost("a", 3, since=3, after_seconds=10.0),)
    driver.join("b")
    assert pending_commands(driver.state) == (
        DeclareLost("a", 3, since=3, after_seconds=10.0),
        DeclareLost("b", 4, since=4, after_seconds=10.0),
        OpenRound(1, 0, 1, 1.0, 2.5, since=0, after_seconds=0.0),
    )


def test_a_window_closes_only_with_a_quorum():
    driver = with_open_round("abc", quorum=2)
    driver.answer("a", 1)
    assert driver.commands(CloseWindow) == []
    driver.answer("b", 1)
    assert driver.commands(CloseWindow) == [
        CloseWindow(1, "grace ended", 8, since=6, after_seconds=2.5)
    ]
    driver.answer("c", 1)
    assert driver.commands(CloseWindow) == [
        CloseWindow(1, "all answered", 8, since=6, after_seconds=0.0)
    ]


def test_a_lost_learner_is_not_waited_for():
    driver = with_open_round("ab")
    driver.answer("a", 1)
    driver.lose("b")
    assert driver.commands(CloseWindow) == [
        CloseWindow(1, "all answered", 6, since=5, after_seconds=0.0)
    ]


def test_a_merge_is_pending_until_it_is_recorded():
    driver = with_learners("a")
    driver.collect("a")
    assert driver.commands(MergeFragment) == [MergeFragment(1, 6)]
    driver.merge(1)
    assert driver.commands(MergeFragment) == []


def test_the_next_round_waits_for_pace_overlap_and_its_fragment():
    driver = with_open_round("a", window={"overlap": 2})
    assert driver.commands(OpenRound) == [OpenRound(2, 1, 1, 1.0, 2.5, since=4, after_seconds=1.0)]
    driver.open_round()
    assert driver.commands(OpenRound) == [], "two rounds are open"
    alone = with_open_round("a", fragments=1, window={"overlap": 1})
    assert alone.commands(OpenRound) == [], "its one fragment is not merged"


def test_no_round_opens_without_live_learners():
    driver = with_learners("a")
    driver.lose("a")
    assert pending_commands(driver.state) == ()


def test_a_snapshot_is_due_after_the_configured_merges():
    driver = with_open_round("a", fragments=1, snapshot_merges=1)
    driver.answer("a", 1)
    driver.close_and_merge(1)
    assert driver.commands(StoreSnapshot) == [StoreSnapshot(0)]


@pytest.mark.parametrize(("end", "reason"), [({"steps": 1}, "steps"), ({"tokens": 300}, "tokens")])
def test_a_run_begins_closing_at_its_configured_end(end, reason):
    driver = with_open_round("a", end=end)
    assert driver.commands(BeginClosing) == []
    driver.answer("a", 1)
    driver.close_and_merge(1)
    assert driver.commands(BeginClosing) == [BeginClosing(reason)]
    assert driver.commands(OpenRound) == []


def test_a_closing_run_below_its_quorum_waits_for_the_lost_and_closes():
    driver = with_learners("ab", quorum=2)
    driver.send(closing())
    driver.lose("b")
    assert driver.commands(CloseRun) == [CloseRun(0, since=6, after_seconds=10.0)]
    assert driver.commands(OpenRound) == []


def test_the_pace_is_that_of_the_median_live_learner():
    driver = with_open_round("abc", fragments=4, inner_steps=8)
    for name, seconds in (("a", 1.0), ("b", 2.0), ("c", 9.0)):
        driver.answer(name, 1, step_seconds=seconds, upload_seconds=0.5)
    pace = pace_of(driver.state)
    assert (pace.step_seconds, pace.pace_seconds, pace.upload_seconds) == (2.0, 4.0, 0.5)


def test_the_grace_is_a_share_of_the_slack_and_at_most_a_step():
    driver = SyncerDriver(
        window={"overlap": 3, "step_seconds": 1.0, "upload_seconds": 0.2, "gamma": 0.5}
    )
    pace = pace_of(driver.state)
    slack = 3 * 1.0 - (1.2 + 0.0 + 0.2)
    assert pace.grace_seconds == pytest.approx(0.5 * slack)
    assert pace.window_seconds == pytest.approx(1.2 + 0.5 * slack)


def test_a_window_lasts_until_a_healthy_learner_can_answer():
    driver = with_learners("a", window={"overlap": 1, "step_seconds": 1.0, "upload_seconds": 5.0})
    pace = pace_of(driver.state)
    assert pace.grace_seconds == 0.0
    assert pace.window_seconds == pytest.approx(1.0 + 1.5 * 5.0)


@pytest.mark.parametrize(
    ("upload", "fragments", "overlap"), [(0.2, 24, 3), (1.0, 24, 4), (50.0, 8, 7), (1.0, 1, 1)]
)
def test_auto_overlap_is_the_least_that_leaves_a_step(upload, fragments, overlap):
    driver = SyncerDriver(fragments=fragments, window={"upload_seconds": upload})
    assert pace_of(driver.state).overlap == overlap


def test_quantiles_are_interpolated():
    assert [quantile([3.0, 1.0, 2.0], share) for share in (0.0, 0.5, 1.0)] == [1.0, 2.0, 3.0]
    assert quantile([1.0, 2.0], 0.5) == 1.5


def test_an_average_begins_with_its_first_value():
    assert (moving_average(None, 4.0), moving_average(4.0, 2.0)) == (4.0, 3.0)
