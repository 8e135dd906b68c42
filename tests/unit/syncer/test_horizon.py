"""The horizon as the state knows it: which snapshot is next, when, and what a sweep ends."""

from __future__ import annotations

import pytest

from decodiloco.status.report import empty_view, format_report, status_report
from decodiloco.syncer.commands import Command, RaiseHorizon, SweepStore, pending_commands
from decodiloco.syncer.draft_events import from_horizon, from_sweep
from decodiloco.syncer.horizon import horizon_position
from decodiloco.syncer.snapshot import decode_state, encode_state
from decodiloco.syncer.state import Horizon, RetentionState, SnapshotReference
from tests.support.builders import closing, horizon_raised, retention, snapshot_stored, swept
from tests.support.syncer_driver import SyncerDriver


def desk_with(merges: int, keep_merges: int | None = 2) -> SyncerDriver:
    """A run of two fragments and one learner, after so many merges."""
    driver = SyncerDriver(fragments=2, retention={"keep_merges": keep_merges})
    merge(driver, merges)
    return driver


def merge(driver: SyncerDriver, merges: int) -> None:
    """So many merges more; a new life of the learner begins each from the newest versions."""
    for _ in range(merges):
        driver.join("a")
        number = driver.state.next_round
        driver.open_round()
        driver.answer("a", number)
        driver.close_window(number), driver.merge(number)


def snapshot(driver: SyncerDriver) -> int:
    """Stores a snapshot of the state as it stands; its position."""
    at = driver.state.position
    driver.write(snapshot_stored(at))
    return at


def letting_go(driver: SyncerDriver) -> list[Command]:
    return [
        ask for ask in pending_commands(driver.state) if isinstance(ask, RaiseHorizon | SweepStore)
    ]


def test_a_run_keeps_everything_unless_it_is_told_otherwise() -> None:
    driver = desk_with(1, keep_merges=None)
    snapshot(driver)
    merge(driver, 5)

    assert driver.state.retention == RetentionState()
    assert letting_go(driver) == []


def test_a_state_that_keeps_everything_is_stored_as_it_always_was() -> None:
    driver = desk_with(1, keep_merges=None)
    assert b"retention" not in encode_state(driver.state)
    assert b"retention" in encode_state(raised(desk_with(1))[0].state)


def test_the_first_snapshot_becomes_the_horizon_once_enough_merges_stand_behind_it() -> None:
    driver = desk_with(1)
    first = snapshot(driver)
    merge(driver, 1)
    snapshot(driver)
    assert driver.state.retention.next == SnapshotReference(
        first, 1, snapshot_stored(first).manifest
    )
    assert letting_go(driver) == []

    merge(driver, 1)

    assert letting_go(driver) == [RaiseHorizon(first)]


def raised(driver: SyncerDriver) -> tuple[SyncerDriver, int]:
    at = snapshot(driver)
    merge(driver, 2)
    driver.write(horizon_raised(at, at - 1))
    return driver, at


def test_a_raised_horizon_is_swept_before_another_is_raised() -> None:
    driver, at = raised(desk_with(1))
    raised_at = driver.state.position
    later = snapshot(driver)
    merge(driver, 2)
    assert driver.state.retention.horizon == Horizon(at, raised_at, (at - 1,))
    assert letting_go(driver) == [SweepStore(at)]

    driver.write(swept(at))

    assert letting_go(driver) == [RaiseHorizon(later)]
    driver.write(horizon_raised(later))
    again = Horizon(later, driver.state.position, (), after=at, kept_before=(at - 1,))
    assert driver.state.retention.horizon == again
    assert horizon_position(driver.state) == later


def test_a_horizon_survives_a_snapshot_of_the_state() -> None:
    driver, _ = raised(desk_with(1))
    snapshot(driver)
    assert decode_state(driver.opening, encode_state(driver.state)) == driver.state


def test_a_late_snapshot_of_below_the_horizon_is_no_horizon() -> None:
    driver, at = raised(desk_with(1))
    driver.write(snapshot_stored(at - 1))
    assert driver.state.retention.next is None


def test_an_operator_says_how_much_is_kept_from_now_on() -> None:
    driver = desk_with(1, keep_merges=None)
    driver.send(retention(3))
    at = snapshot(driver)
    merge(driver, 2)
    assert driver.state.keep_merges == 3 and letting_go(driver) == []

    driver.send(retention(1, said=2))
    assert letting_go(driver) == [RaiseHorizon(at)]

    driver.send(retention(0, said=3))
    assert driver.state.retention == RetentionState(asked=0) and letting_go(driver) == []
    assert driver.state.keep_merges == 0


def test_what_a_fact_lets_go_of_is_swept_even_when_all_is_to_be_kept_since() -> None:
    driver, at = raised(desk_with(1))
    driver.send(retention(0))
    assert letting_go(driver) == [SweepStore(at)]


def test_a_run_that_closes_raises_no_horizon_any_more() -> None:
    driver = desk_with(1)
    at = snapshot(driver)
    merge(driver, 2)
    draft = from_horizon(RaiseHorizon(at), snapshot_stored(at).manifest, ())
    assert draft.decide(driver.state) == horizon_raised(at)

    driver.send(closing())

    assert letting_go(driver) == []
    assert draft.decide(driver.state) is None


def test_a_sweep_that_was_done_twice_is_told_once() -> None:
    driver, at = raised(desk_with(1))
    draft = from_sweep(SweepStore(at), 3, 12288)
    assert draft.decide(driver.state) == swept(at)
    driver.put(draft)
    assert draft.decide(driver.state) is None


@pytest.mark.parametrize("at", [0, 1, 3])
def test_a_horizon_that_is_no_snapshot_cannot_be_folded(at: int) -> None:
    driver = desk_with(1)
    there = snapshot(driver)
    merge(driver, 2)
    with pytest.raises(AssertionError):
        driver.write(horizon_raised(there + at if at else there - 1))


def test_facts_above_a_horizon_cannot_be_kept_below_it() -> None:
    driver = desk_with(1)
    at = snapshot(driver)
    merge(driver, 2)
    with pytest.raises(AssertionError):
        driver.write(horizon_raised(at, at + 1))


def test_status_tells_what_is_kept_and_where_the_horizon_is() -> None:
    def line_of(driver: SyncerDriver) -> list[str]:
        told = empty_view(driver.opening)
        for envelope in driver.tape:
            told.apply(envelope)
        report = status_report(told, {}, 100.0)
        assert report["horizon"] == horizon_position(driver.state)
        return [line for line in format_report(report) if line.startswith("bytes")]

    assert line_of(desk_with(1, keep_merges=None)) == []
    assert line_of(desk_with(1)) == ["bytes      all are here; kept: at least 2 merges"]
    driver, at = raised(desk_with(1))
    told = f"bytes      exact from position {at} on; kept: "
    assert line_of(driver) == [f"{told}at least 2 merges"]
    driver.send(retention(0))
    assert line_of(driver) == [f"{told}all from now"]
