"""The states of a run that differ in what may be said and what is owed, as they come about."""

from __future__ import annotations

from collections.abc import Callable

from streams.events import LearnerLost, LearnerMessage
from tests.support.builders import closed, closing, horizon_raised, left, snapshot_stored
from tests.support.syncer_driver import SyncerDriver

STATES: dict[str, Callable[[SyncerDriver], None]] = {}


def a_state(describe: Callable[[SyncerDriver], None]) -> Callable[[SyncerDriver], None]:
    STATES[describe.__name__.replace("_", " ")] = describe
    return describe


@a_state
def nobody_has_joined(driver: SyncerDriver) -> None:
    """Opened, and a syncer leads."""


@a_state
def fewer_than_the_quorum_have_joined(driver: SyncerDriver) -> None:
    driver.join("a")


@a_state
def all_have_joined(driver: SyncerDriver) -> None:
    driver.join("a"), driver.join("b")


@a_state
def a_round_is_open(driver: SyncerDriver) -> None:
    all_have_joined(driver)
    driver.open_round()


@a_state
def one_has_answered(driver: SyncerDriver) -> None:
    a_round_is_open(driver)
    driver.answer("b", 1)


@a_state
def a_quorum_has_answered(driver: SyncerDriver) -> None:
    one_has_answered(driver)
    driver.join("c")
    driver.answer("c", 1)


@a_state
def all_have_answered(driver: SyncerDriver) -> None:
    one_has_answered(driver)
    driver.answer("a", 1)


@a_state
def a_window_is_closed(driver: SyncerDriver) -> None:
    all_have_answered(driver)
    driver.close_window(1)


@a_state
def a_round_is_merged(driver: SyncerDriver) -> None:
    a_window_is_closed(driver)
    driver.merge(1)


@a_state
def the_end_is_reached(driver: SyncerDriver) -> None:
    all_have_joined(driver)
    for number in (1, 2):
        a_round(driver, number)


@a_state
def a_snapshot_has_enough_merges_behind_it(driver: SyncerDriver) -> None:
    all_have_joined(driver)
    a_round(driver, 1)
    driver.write(snapshot_stored(driver.state.position))
    a_round(driver, 2)


@a_state
def a_horizon_is_raised(driver: SyncerDriver) -> None:
    a_snapshot_has_enough_merges_behind_it(driver)
    following = driver.state.retention.next
    assert following is not None
    driver.write(horizon_raised(following.position))


@a_state
def a_learner_is_lost(driver: SyncerDriver) -> None:
    a_round_is_open(driver)
    life = driver.state.learners["a"].incarnation
    driver.write(LearnerLost(learner="a", incarnation=life, reason="silent", silent_seconds=10.0))


@a_state
def a_learner_has_left(driver: SyncerDriver) -> None:
    a_round_is_open(driver)
    driver.send(farewell(driver))


@a_state
def the_run_is_closing(driver: SyncerDriver) -> None:
    all_have_joined(driver)
    driver.send(closing())


@a_state
def it_closes_below_its_quorum(driver: SyncerDriver) -> None:
    the_run_is_closing(driver)
    driver.open_round()
    driver.send(farewell(driver))


@a_state
def it_closes_below_its_quorum_while_it_merges(driver: SyncerDriver) -> None:
    the_run_is_closing(driver)
    driver.open_round()
    driver.answer("a", 1), driver.answer("b", 1)
    driver.close_window(1)
    driver.send(farewell(driver))


@a_state
def the_last_pass_is_merged(driver: SyncerDriver) -> None:
    the_run_is_closing(driver)
    for number in (1, 2):
        a_round(driver, number)


@a_state
def the_run_is_closed(driver: SyncerDriver) -> None:
    the_last_pass_is_merged(driver)
    driver.write(closed(step=2, tokens=driver.state.tokens, versions=(1, 1)))


@a_state
def the_run_is_over(driver: SyncerDriver) -> None:
    the_run_is_closed(driver)
    for name in ("a", "b"):
        driver.send(farewell(driver, name))


def a_round(driver: SyncerDriver, number: int) -> None:
    driver.open_round()
    driver.answer("a", number), driver.answer("b", number)
    driver.close_window(number), driver.merge(number)


def farewell(driver: SyncerDriver, name: str = "a") -> LearnerMessage:
    learner = driver.state.learners[name]
    return left(
        name,
        incarnation=learner.incarnation,
        said=learner.said + 1,
        reason="asked",
        learner_step=learner.learner_step,
        tokens_trained=learner.tokens_trained,
    )


def driver_at(name: str) -> SyncerDriver:
    keep = {"keep_merges": 1}
    driver = SyncerDriver(
        fragments=2, quorum=2, snapshot_merges=1, end={"steps": 2}, retention=keep
    )
    STATES[name](driver)
    return driver
