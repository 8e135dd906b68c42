"""A wait is logged once when it starts and once when it ends."""

import signal
from collections.abc import Iterator

import pytest
from structlog.testing import capture_logs

from decodiloco.health.problems import Problem
from decodiloco.health.relay import problem_values
from decodiloco.learner.wait_log import WaitLog
from decodiloco.process.host import Host
from decodiloco.process.signals import STOP_SIGNALS, handled_signals
from streams.heartbeats import Heartbeat


def test_a_wait_is_logged_when_it_begins_and_when_it_ends():
    with capture_logs() as lines:
        waits = WaitLog("trial", "a")
        waits.begin("store", "the disk is full")
        waits.begin("store", "the disk is still full")
        waits.begin("inbox", "no answer")
        assert waits.longest() == "store"
        waits.end("store")
        waits.end("store")
        assert waits.longest() == "inbox"
        waits.end("inbox")
    assert waits.longest() == ""
    assert [(line["log_level"], line["event"]) for line in lines] == [
        ("warning", "waits for the store"),
        ("warning", "waits for the inbox"),
        ("info", "the store answers again"),
        ("info", "the inbox answers again"),
    ]
    assert (lines[0]["reason"], lines[0]["run"], lines[0]["learner"]) == (
        "the disk is full",
        "trial",
        "a",
    )


def test_a_diagnosis_that_may_predate_the_join_is_not_logged():
    now = [0.0]
    problem = Problem("too_few_joined", "1 of 2 have joined")
    values = {"leading": 1, "problems": 1, **problem_values([problem])}
    with capture_logs() as lines:
        waits = WaitLog("trial", "a", Host(monotonic=lambda: now[0]))
        waits.joined(position=5)
        for now[0] in (1.0, 5.0):
            waits.hear(Heartbeat(role="syncer", sender="s", values=values))
            waits.log.info(f"at {now[0]}")

    assert [line["event"] for line in lines] == ["joined", "at 1.0", problem.text, "at 5.0"]


def test_slow_transfers_are_logged_once_and_are_no_wait():
    with capture_logs() as lines:
        waits = WaitLog("trial", "a")
        waits.begin_slow(1, "the first")
        waits.begin_slow(2, "the second")
        waits.end_slow(1)
        during = waits.heartbeat_values(0)
        waits.end_slow(2)
    assert during == {"waiting": "", "slow": "the second", "tokens_per_second": 0.0, "lr": 0.0}
    assert "slow" not in waits.heartbeat_values(0)
    assert [(line["log_level"], line["event"]) for line in lines] == [
        ("info", "a transfer is slow")
    ]


@pytest.fixture
def signals() -> Iterator[None]:
    """Puts the handlers back as they were."""
    before = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.usefixtures("signals")
def test_under_nohup_a_closed_terminal_stops_nothing():
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    assert handled_signals() == [signal.SIGINT, signal.SIGTERM]


def test_a_wait_for_the_store_is_known_behind_a_longer_one():
    waits = WaitLog("trial", "a")
    waits.begin("syncer", "no heartbeat")
    before = waits.waits_for("store")

    waits.begin("store", "no answer")

    assert (before, waits.waits_for("store"), waits.longest()) == (False, True, "syncer")
