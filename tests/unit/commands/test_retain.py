"""`decodiloco retain`: what it says would go, from a state and the facts behind the horizon."""

from __future__ import annotations

from decodiloco.commands.retain import RetentionPlan, plan_retention
from decodiloco.store.retention import PositionedBlobEvent, has_deletable_blobs
from tests.support.builders import checkpointed, horizon_raised, snapshot_stored
from tests.support.syncer_driver import SyncerDriver


def desk_with(merges: int) -> SyncerDriver:
    """A run of one fragment and one learner, after so many merges; an offer is open."""
    driver = SyncerDriver(fragments=1, retention={"keep_merges": 1})
    for _ in range(merges):
        driver.join("a")
        number = driver.state.next_round
        driver.open_round()
        driver.answer("a", number)
        driver.close_window(number), driver.merge(number)
    life = driver.join("a")
    driver.write(checkpointed("a", learner_step=2, incarnation=life, said=1))
    driver.said["a"] = 1
    number = driver.state.next_round
    driver.open_round()
    driver.answer("a", number)
    return driver


def told(driver: SyncerDriver, keep_merges: int) -> RetentionPlan:
    named = [
        PositionedBlobEvent(each.position, each.event)
        for each in driver.tape
        if has_deletable_blobs(each.event)
    ]
    return plan_retention(driver.state, named, keep_merges)


def test_all_but_what_is_in_use_would_go() -> None:
    driver = desk_with(4)
    found = told(driver, 3)

    every = 4 * 3 + 5 + 1  # versions, each of three blobs; deltas; a checkpoint
    assert (found.blobs, found.going_blobs) == (every, 2 * 3 + 4)
    assert 0 < found.going_bytes < found.bytes
    lines = list(found.lines())
    assert f"{found.going_blobs} blobs would go" in lines[2]
    assert "exact stay: every fact" in lines[3]
    assert lines[-1] == "nothing was asked: give --apply to ask for it"


def test_to_keep_everything_lets_nothing_go() -> None:
    found = told(desk_with(4), 0)
    assert (found.going_blobs, found.going_bytes, found.keep_merges_before) == (0, 0, 1)
    assert any("what is gone stays gone" in line for line in found.lines())


def test_the_horizon_that_stands_is_told() -> None:
    driver = desk_with(2)
    at = driver.state.position
    driver.write(snapshot_stored(at))
    number = next(iter(driver.state.rounds))
    driver.close_window(number), driver.merge(number)
    driver.write(horizon_raised(at))
    found = told(driver, 1)
    assert found.horizon == at and f"from position {at} on" in next(found.lines())
    assert found.as_plain()["run"] == "trial"
