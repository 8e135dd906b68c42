"""Injects every container fault into each service of the compose cluster in turn.

`make compose-chaos` runs it. It needs root, because it kills container processes from the host.
"""

import time

import pytest

from tests.containers.checks import assert_clean_finish, wait_until_running
from tests.containers.cluster import (
    ENDLESS,
    LEARNERS,
    SERVERS,
    WATCHER,
    cluster_of,
    roles,
    use_released_files,
)
from tests.containers.faults import crashed, cut_off, inject, paused, restarted, start_if_exited


@pytest.mark.long
@pytest.mark.timeout(7200)
def test_merges_continue_after_every_fault_in_every_container(engine, clone):
    """The store is the object store, since a volume cannot be paused or disconnected."""
    ending = (*roles(LEARNERS), "evaluator")
    services = (*SERVERS, *ending, WATCHER)
    use_released_files(clone / "deploy", ENDLESS)
    done = 0
    with cluster_of(engine, clone) as cluster:
        cluster.project.compose("--profile", "watch", "up", "-d", "--no-build", "open", *services)
        cluster.until(lambda status: status["step"] >= 4, "four merges")
        for fault in (restarted, crashed, paused, cut_off):
            for service in services:
                start_if_exited(cluster, service)
                began = time.monotonic()
                line = inject(cluster, fault, service)
                cluster.merge(1)
                wait_until_running(cluster, service)
                done += 1
                print(f"{time.monotonic() - began:5.1f} s  {line}", flush=True)
        for service in services:
            start_if_exited(cluster, service)
        cluster.close()
        assert_clean_finish(cluster, ending, faults=done)
