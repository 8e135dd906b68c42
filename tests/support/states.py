"""Builds each state of a run that differs in admitted messages or pending commands."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from decodiloco.protocol.state import BandwidthReview, StoredVersions
from streams.events import LearnerMessage
from tests.support.builders import closed, closing, horizon_raised, left, snapshot_stored
from tests.support.syncer_driver import SyncerDriver

STATES: dict[str, Callable[[SyncerDriver], None]] = {}


def register(build: Callable[[SyncerDriver], None]) -> Callable[[SyncerDriver], None]:
    STATES[build.__name__.replace("_", " ")] = build
    return build


@register
def nobody_has_joined(driver: SyncerDriver) -> None:
    """Opened, and a syncer leads."""


@register
def fewer_than_the_quorum_have_joined(driver: SyncerDriver) -> None:
    driver.join("a")


@register
def all_have_joined(driver: SyncerDriver) -> None:
    driver.join("a"), driver.join("b")


@register
def a_line_is_slow(driver: SyncerDriver) -> None:
    all_have_joined(driver)
    driver.state = replace(driver.state, reviews=(BandwidthReview("a", 1.0, "a", 1.0),) * 2)


@register
def a_round_is_open(driver: SyncerDriver) -> None:
    all_have_joined(driver)
    driver.open_round()


@register
def one_has_answered(driver: SyncerDriver) -> None:
    a_round_is_open(driver)
    driver.answer("b", 1)


@register
def a_quorum_has_answered(driver: SyncerDriver) -> None:
    one_has_answered(driver)
    driver.join("c")
    driver.answer("c", 1)


@register
def all_have_answered(driver: SyncerDriver) -> None:
    one_has_answered(driver)
    driver.answer("a", 1)


@register
def a_window_is_closed(driver: SyncerDriver) -> None:
    all_have_answered(driver)
    driver.close_window(1)


@register
def a_round_is_merged(driver: SyncerDriver) -> None:
    a_window_is_closed(driver)
    driver.merge(1)


@register
def a_version_is_due(driver: SyncerDriver) -> None:
    a_round_is_merged(driver)
    stored = StoredVersions(due=driver.state.fragments[0]), StoredVersions()
    driver.state = replace(driver.state, stored_versions=stored)


@register
def the_end_is_reached(driver: SyncerDriver) -> None:
    all_have_joined(driver)
    driver.merge(driver.collect("ab"))
    driver.merge(driver.collect("ab"))


@register
def a_snapshot_has_enough_merges_behind_it(driver: SyncerDriver) -> None:
    all_have_joined(driver)
    driver.merge(driver.collect("ab"))
    driver.write(snapshot_stored(driver.state.position))
    driver.merge(driver.collect("ab"))


@register
def a_horizon_is_raised(driver: SyncerDriver) -> None:
    a_snapshot_has_enough_merges_behind_it(driver)
    following = driver.state.retention.next
    assert following is not None
    driver.write(horizon_raised(following.position))


@register
def a_learner_is_lost(driver: SyncerDriver) -> None:
    a_round_is_open(driver)
    driver.lose("a")


@register
def a_learner_is_quarantined(driver: SyncerDriver) -> None:
    a_round_is_open(driver)
    driver.lose("a", reason="quarantined")


@register
def a_learner_has_left(driver: SyncerDriver) -> None:
    a_round_is_open(driver)
    driver.send(leave_message(driver))


@register
def the_run_is_closing(driver: SyncerDriver) -> None:
    all_have_joined(driver)
    driver.send(closing())


@register
def it_closes_below_its_quorum(driver: SyncerDriver) -> None:
    the_run_is_closing(driver)
    driver.open_round()
    driver.send(leave_message(driver))


@register
def it_closes_below_its_quorum_while_it_merges(driver: SyncerDriver) -> None:
    the_run_is_closing(driver)
    driver.collect("ab")
    driver.send(leave_message(driver))


@register
def the_last_pass_is_merged(driver: SyncerDriver) -> None:
    the_run_is_closing(driver)
    driver.merge(driver.collect("ab"))
    driver.merge(driver.collect("ab"))


@register
def the_run_is_closed(driver: SyncerDriver) -> None:
    the_last_pass_is_merged(driver)
    driver.write(closed(step=2, tokens=driver.state.tokens, versions=(1, 1)))


@register
def the_run_is_over(driver: SyncerDriver) -> None:
    the_run_is_closed(driver)
    for name in ("a", "b"):
        driver.send(leave_message(driver, name))


def leave_message(driver: SyncerDriver, name: str = "a") -> LearnerMessage:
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
    keep, adapt = {"keep_merges": 1}, {"inner_steps_max": 4}
    driver = SyncerDriver(
        fragments=2, quorum=2, snapshot_merges=1, end={"steps": 2}, retention=keep, adapt=adapt
    )
    STATES[name](driver)
    return driver
