"""Checks, from outside the containers, that a cluster recovers from faults."""

from __future__ import annotations

import re
from collections.abc import Sequence
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import pytest

from replay.tape.source import open_tape
from streams.events import HardshipInjected, LearnerLeft, RunClosed
from tests.containers.cluster import ComposeCluster
from tests.support.progress import Progress


def wait_until_running(cluster: ComposeCluster, service: str) -> None:
    progress = Progress(f"{service} runs")
    while (state := cluster.project.state(service)) != "running":
        progress.check(state)
        progress.pause()


def exit_codes(cluster: ComposeCluster, roles: Sequence[str]) -> dict[str, int]:
    """Waits until these roles have ended."""
    codes = {}
    for role in roles:
        progress = Progress(f"{role} has ended")
        while (code := cluster.project.exit_code(role)) is None:
            progress.check(None)
            progress.pause(1.0)
        codes[role] = code
    return codes


def assert_page_is_served(cluster: ComposeCluster) -> None:
    """The address that `make compose` prints works on the host, and only with its token."""
    found = re.findall(r"Dashboard: (http://localhost:\S+)", cluster.output)
    assert found
    browser = build_opener(ProxyHandler({}))
    with pytest.raises(HTTPError, match="403"):
        browser.open(found[-1].partition("?")[0], timeout=60)
    with browser.open(found[-1], timeout=60) as page:
        assert b"<html" in page.read()


def assert_clean_finish(cluster: ComposeCluster, roles: Sequence[str], faults: int) -> None:
    """The run closes, every role exits with code 0, and the tape verifies."""
    cluster.until(lambda status: status["phase"] == "closed", "the run is closed")
    assert exit_codes(cluster, roles) == dict.fromkeys(roles, 0)
    report = cluster.verified()
    assert report["ok"] and report["merges_checked"] == report["merges"] == cluster.status()["step"]
    print(f"{report['events']} events, {report['merges']} merges, all verified", flush=True)
    events = [envelope.event for envelope in open_tape(cluster.outside)]
    assert sum(isinstance(event, HardshipInjected) for event in events) == faults
    (closed,) = (event for event in events if isinstance(event, RunClosed))
    learners = [role.removeprefix("learner-") for role in roles if role.startswith("learner-")]
    left = {event.learner: event for event in events if isinstance(event, LearnerLeft)}
    assert {id_: (event.reason, event.digest) for id_, event in left.items()} == dict.fromkeys(
        learners, ("finished", closed.digest)
    )
