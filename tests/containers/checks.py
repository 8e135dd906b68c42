"""Checks, from outside the containers, that a cluster recovers from faults."""

from __future__ import annotations

from replay.tape.source import open_tape
from streams.events import HardshipInjected, LearnerLeft, RunClosed
from tests.containers.cluster import ComposeCluster
from tests.support.progress import Progress


def wait_until_running(cluster: ComposeCluster, service: str) -> None:
    progress = Progress(f"{service} runs")
    while (state := cluster.project.state(service)) != "running":
        progress.check(state)
        progress.pause()


def assert_clean_finish(cluster: ComposeCluster, faults: int) -> None:
    """The run closes, every role exits with code 0, and the tape verifies."""
    cluster.until(lambda status: status["phase"] == "closed", "the run is closed")
    roles, progress = cluster.roles, Progress("all roles have exited")
    while running_still := [role for role in roles if cluster.project.state(role) == "running"]:
        progress.check(running_still)
        progress.pause()
    assert {role: cluster.project.exit_code(role) for role in roles} == dict.fromkeys(roles, 0)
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
