"""Retention in the state machine: the next horizon, when it is raised, and the sweep."""

from __future__ import annotations

import pytest

from decodiloco.monitor.status.report import status_report
from decodiloco.monitor.status.run_view import empty_view
from decodiloco.monitor.status.watch import format_report
from decodiloco.protocol.commands import Command, RaiseHorizon, SweepStore
from decodiloco.protocol.draft_events import from_horizon, from_sweep
from decodiloco.protocol.horizon import horizon_position
from decodiloco.protocol.snapshot import decode_state, encode_state
from decodiloco.protocol.state import Horizon, SnapshotReference
from tests.support.builders import closing, horizon_raised, retention, snapshot_stored, swept
from tests.support.syncer_driver import SyncerDriver


def run_after(merges: int, keep_merges: int | None = 2) -> SyncerDriver:
    """A run of two fragments and one learner, after `merges` merges."""
    driver = SyncerDriver(fragments=2, retention={"keep_merges": keep_merges})
    merge(driver, merges)
    return driver


def merge(driver: SyncerDriver, merges: int) -> None:
    """Adds merges; the learner rejoins before each to start from the newest versions."""
    for _ in range(merges):
        driver.join("a")
        driver.merge(driver.collect("a"))


def snapshot(driver: SyncerDriver) -> int:
    """Records a snapshot of the current state; returns the state's position."""
    at = driver.state.position
    driver.write(snapshot_stored(at))
    return at


def retention_commands(driver: SyncerDriver) -> list[Command]:
    return driver.commands(RaiseHorizon | SweepStore)


def test_a_run_keeps_everything_by_default():
    driver = run_after(1, keep_merges=None)
    snapshot(driver)
    merge(driver, 5)

    assert driver.state.retention.horizon is None
    assert retention_commands(driver) == []


def test_an_older_snapshot_omits_the_default_retention():
    driver = SyncerDriver(rules=5, retention={"keep_merges": 0})
    snapshot(driver)
    assert b"retention" not in encode_state(driver.state)
    assert b"retention" in encode_state(raised(run_after(1))[0].state)


def test_the_first_snapshot_becomes_the_horizon_after_enough_merges():
    driver = run_after(1)
    first = snapshot(driver)
    merge(driver, 1)
    snapshot(driver)
    assert driver.state.retention.next == SnapshotReference(
        first, 1, snapshot_stored(first).manifest
    )
    assert retention_commands(driver) == []

    merge(driver, 1)

    assert retention_commands(driver) == [RaiseHorizon(first)]


def raised(driver: SyncerDriver) -> tuple[SyncerDriver, int]:
    at = snapshot(driver)
    merge(driver, 2)
    driver.write(horizon_raised(at, at - 1))
    return driver, at


def test_a_raised_horizon_is_swept_before_another_is_raised():
    driver, at = raised(run_after(1))
    raised_at = driver.state.position
    later = snapshot(driver)
    merge(driver, 2)
    assert driver.state.retention.horizon == Horizon(at, raised_at, (at - 1,), first_merge=1)
    assert retention_commands(driver) == [SweepStore(at)]

    driver.write(swept(at))

    assert retention_commands(driver) == [RaiseHorizon(later)]
    driver.write(horizon_raised(later))
    again = Horizon(
        later, driver.state.position, (), after=at, kept_before=(at - 1,), first_merge=3
    )
    assert driver.state.retention.horizon == again
    assert horizon_position(driver.state) == later


def test_a_horizon_survives_a_snapshot_of_the_state():
    driver, _ = raised(run_after(1))
    snapshot(driver)
    assert decode_state(driver.opening, encode_state(driver.state)) == driver.state


def test_a_late_snapshot_of_below_the_horizon_is_no_horizon():
    driver, at = raised(run_after(1))
    driver.write(snapshot_stored(at - 1))
    assert driver.state.retention.next is None


def test_an_operator_can_change_the_retention():
    driver = run_after(1, keep_merges=None)
    driver.send(retention(3))
    at = snapshot(driver)
    merge(driver, 2)
    assert driver.state.keep_merges == 3 and retention_commands(driver) == []

    driver.send(retention(1, said=2))
    assert retention_commands(driver) == [RaiseHorizon(at)]

    driver.send(retention(0, said=3))
    assert driver.state.retention.asked == 0
    assert retention_commands(driver) == []
    assert driver.state.keep_merges == 0


def test_a_raised_horizon_is_swept_even_after_retention_is_turned_off():
    driver, at = raised(run_after(1))
    driver.send(retention(0))
    assert retention_commands(driver) == [SweepStore(at)]


def test_a_run_that_closes_raises_no_horizon_any_more():
    driver = run_after(1)
    at = snapshot(driver)
    merge(driver, 2)
    draft = from_horizon(RaiseHorizon(at), horizon_raised(at))
    assert draft.decide(driver.state) == horizon_raised(at)

    driver.send(closing())

    assert retention_commands(driver) == []
    assert draft.decide(driver.state) is None


def test_a_repeated_sweep_is_recorded_once():
    driver, at = raised(run_after(1))
    draft = from_sweep(SweepStore(at), 3, 12288)
    assert draft.decide(driver.state) == swept(at)
    driver.put(draft)
    assert draft.decide(driver.state) is None


@pytest.mark.parametrize("offsets", [(-1,), (1,), (3,), (0, 1)])
def test_a_horizon_must_be_a_snapshot_and_keep_only_events_below_it(offsets):
    driver = run_after(1)
    at = snapshot(driver)
    merge(driver, 2)
    with pytest.raises(AssertionError):
        driver.write(horizon_raised(*(at + offset for offset in offsets)))


def test_status_shows_retention_and_horizon():
    def line_of(driver: SyncerDriver) -> list[str]:
        view = empty_view(driver.opening)
        for envelope in driver.tape:
            view.apply(envelope)
        report = status_report(view, {}, 100.0)
        assert report["horizon"] == horizon_position(driver.state)
        return [line for line in format_report(report) if line.startswith("blobs")]

    assert line_of(run_after(1, keep_merges=None)) == []
    assert line_of(run_after(1)) == [
        "blobs      kept from the start; retention keeps at least 2 merges"
    ]
    driver, at = raised(run_after(1))
    prefix = f"blobs      kept from position {at} on; retention keeps "
    assert line_of(driver) == [f"{prefix}at least 2 merges"]
    driver.send(retention(0))
    assert line_of(driver) == [f"{prefix}everything"]
