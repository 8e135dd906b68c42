"""The plan that `decodiloco retain` prints."""

from dataclasses import asdict

import pytest

from decodiloco.operate.retain import RetentionPlan, StoredRun, pins_after, plan_retention
from streams.errors import UsageError
from tests.support.builders import checkpointed, horizon_raised, snapshot_stored
from tests.support.syncer_driver import SyncerDriver


def run_after(merges: int, states_mb: int | None = 0) -> SyncerDriver:
    """A run of one fragment and one learner after `merges` merges, with one pending offer."""
    driver = SyncerDriver(fragments=1, retention={"keep_merges": 1, "states_mb": states_mb})
    for _ in range(merges):
        driver.join("a")
        number = driver.state.next_round
        driver.open_round()
        driver.answer("a", number)
        driver.close_window(number), driver.merge(number)
    incarnation = driver.join("a")
    driver.write(checkpointed("a", learner_step=2, incarnation=incarnation, said=1))
    driver.said["a"] = 1
    number = driver.state.next_round
    driver.open_round()
    driver.answer("a", number)
    return driver


def stored(driver: SyncerDriver) -> StoredRun:
    return StoredRun.of(driver.opening, driver.tape)


def plan_of(driver: SyncerDriver, keep_merges: int | None) -> RetentionPlan:
    return plan_retention(stored(driver), keep_merges)


def test_only_unused_blobs_would_be_deleted():
    driver = run_after(4)
    plan = plan_of(driver, 3)

    every = 4 * 3 + 5 + 1  # versions, each of three blobs; deltas; a checkpoint
    assert (plan.blobs, plan.going_blobs) == (every, 2 * 3 + 4)
    assert 0 < plan.going_bytes < plan.bytes
    lines = list(plan.lines())
    assert f"{plan.going_blobs} of the current blobs would be deleted" in lines[-3]
    assert "kept: all events" in lines[-2]
    assert lines[-1] == "dry run: add --apply to apply this setting"


def test_keeping_everything_deletes_nothing():
    plan = plan_of(run_after(4), 0)
    assert (plan.going_blobs, plan.going_bytes, plan.keep_merges_before) == (0, 0, 1)
    assert any("deleted blobs are not restored" in line for line in plan.lines())


def test_the_current_horizon_is_reported():
    driver = run_after(2)
    at = driver.state.position
    driver.write(snapshot_stored(at))
    number = next(iter(driver.state.rounds))
    driver.close_window(number), driver.merge(number)
    driver.write(horizon_raised(at))
    plan = plan_of(driver, 1)
    assert plan.horizon == at and f"from position {at};" in next(plan.lines())
    assert asdict(plan)["run"] == "trial"


def test_older_states_are_shown_and_not_counted_as_deleted():
    plan = plan_of(run_after(4, states_mb=None), 3)

    assert (plan.going_blobs, plan.states_bytes_max) == (4, 8 * plan.state_bytes)
    assert "states to fork or export, by merge: all from 0 to 4" in plan.summary()


@pytest.mark.parametrize(
    ("pin", "unpin", "message"),
    [([1], [], "Kept states: 0 and all from 2 to 3"), ([], [2], "not pinned"), ([2], [2], "both")],
)
def test_a_pin_is_refused_with_its_reason(pin, unpin, message):
    driver = run_after(2)
    at = driver.state.position
    driver.write(snapshot_stored(at))
    number = next(iter(driver.state.rounds))
    driver.close_window(number), driver.merge(number)
    second = [each.position for each in driver.tape if each.event.kind == "fragment_merged"][1]
    driver.write(horizon_raised(at, second))

    assert pins_after(stored(driver), [99, 2], []) == [2, 99]
    with pytest.raises(UsageError, match=message):
        pins_after(stored(driver), pin, unpin)
