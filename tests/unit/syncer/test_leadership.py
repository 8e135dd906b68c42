"""Failure detection and takeover backoff, on a manual clock."""

from __future__ import annotations

import pytest

from decodiloco.config import TimesConfig
from decodiloco.protocol.machine import initial_state
from decodiloco.syncer.liveness import (
    BACKOFF_DOUBLINGS_MAX,
    BACKOFF_RESET_TAKEOVERS,
    FENCES_TRACKED_MAX,
    Liveness,
    TakeoverBackoff,
)
from streams.heartbeats import Heartbeat
from tests.support.builders import took_over
from tests.support.syncer_driver import SyncerDriver

TIMES = TimesConfig(heartbeat_seconds=0.5, takeover_seconds=2.0)


class ManualStandby:
    """Standby `s2`. Time advances in half seconds, each with its own heartbeat."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.liveness = Liveness("s2", TIMES, lambda: self.now)
        self.state = SyncerDriver().state
        self.pass_time(0.5)

    def pass_time(self, seconds: float, *others: Heartbeat, own: bool = True) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now += 0.5
            if own:
                self.liveness.add(Heartbeat("syncer", "s2", {"leading": 0, "fence": 1}))
            for heartbeat in others:
                self.liveness.add(heartbeat)


@pytest.fixture
def standby() -> ManualStandby:
    return ManualStandby()


def leading(fence: int, name: str = "s1") -> Heartbeat:
    return Heartbeat("syncer", name, {"leading": 1, "fence": fence})


def test_a_leader_that_sends_heartbeats_is_never_silent(standby):
    standby.pass_time(60.0, leading(1))
    assert standby.liveness.leader_silent_seconds(standby.state) == 0.0


def test_the_silence_of_the_leader_counts_from_its_last_heartbeat(standby):
    standby.pass_time(5.0, leading(1))
    standby.pass_time(3.0)
    assert standby.liveness.leader_silent_seconds(standby.state) == 3.0


def test_a_leader_with_an_older_fence_is_ignored(standby):
    driver = SyncerDriver()
    driver.write(took_over("s1", 2), fence=2)
    standby.pass_time(5.0, leading(1, "s0"))
    assert standby.liveness.leader_silent_seconds(driver.state) == 5.0
    standby.pass_time(5.0, leading(3, "s3"))
    assert standby.liveness.leader_silent_seconds(driver.state) == 0.0, "our state lags"


def test_while_our_own_heartbeats_do_not_come_back_nobody_is_silent(standby):
    standby.pass_time(5.0, leading(1), Heartbeat("learner", "a", {}))
    standby.pass_time(20.0, own=False)
    assert standby.liveness.leader_silent_seconds(standby.state) == 0.0
    assert standby.liveness.silent_seconds("learner", "a", 0.0) == 0.0
    standby.pass_time(1.0)
    assert standby.liveness.leader_silent_seconds(standby.state) == 0.5, "the count restarts"
    assert standby.liveness.silent_seconds("learner", "a", 0.0) == 0.5


def test_silence_counts_from_the_join_or_the_last_message(standby):
    standby.pass_time(9.0)
    assert standby.liveness.silent_seconds("learner", "a", standby.now - 4.0) == 4.0
    standby.liveness.record("learner", "a")
    standby.pass_time(3.0)
    assert standby.liveness.silent_seconds("learner", "a", 0.0) == 3.0


def test_roles_are_tracked_separately(standby):
    standby.pass_time(1.0, Heartbeat("evaluator", "e", {}))
    standby.pass_time(1.5)
    assert standby.liveness.heard_ids("evaluator", 2.0) and not standby.liveness.heard_ids(
        "evaluator", 1.0
    )
    assert not standby.liveness.heard_ids("learner", 100.0)


def test_a_heartbeat_with_a_huge_fence_does_not_block_takeovers_forever(standby):
    standby.liveness.add(leading(2**62, "liar"))
    standby.pass_time(5.0)
    assert standby.liveness.leader_silent_seconds(standby.state) == 5.0
    standby.liveness.add(leading(1))
    assert standby.liveness.leader_silent_seconds(standby.state) == 0.0


def test_invented_fences_do_not_pile_up(standby):
    for fence in range(10 * FENCES_TRACKED_MAX):
        standby.liveness.add(leading(fence))
    assert len(standby.liveness._leader_heard_at) <= FENCES_TRACKED_MAX


def test_a_tape_without_a_syncer_is_taken_over_at_once(standby):
    backoff = TakeoverBackoff(TIMES, lambda: standby.now)
    assert backoff.wait_seconds(initial_state(standby.state.opening)) == 0.0
    assert backoff.wait_seconds(standby.state) == 2.0


@pytest.mark.parametrize("failures", [1, 2, BACKOFF_DOUBLINGS_MAX, BACKOFF_DOUBLINGS_MAX + 2])
def test_the_backoff_doubles_after_each_failure_and_resets_later(standby, failures):
    backoff = TakeoverBackoff(TIMES, lambda: standby.now)
    for _ in range(failures):
        backoff.record_failure()
    assert backoff.wait_seconds(standby.state) == 2.0 * 2 ** min(failures, BACKOFF_DOUBLINGS_MAX)
    standby.now += BACKOFF_RESET_TAKEOVERS * TIMES.takeover_seconds + 0.5
    assert backoff.wait_seconds(standby.state) == 2.0
