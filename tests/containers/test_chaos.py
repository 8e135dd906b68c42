"""Injects every container fault into each service of the compose cluster in turn.

`make compose-chaos` runs it. It needs root, because it kills container processes from the host.
"""

import time

import pytest

from tests.containers.checks import assert_clean_finish, wait_until_running
from tests.containers.cluster import ENDLESS, LEARNERS, SERVERS, WATCHER, roles, running
from tests.containers.faults import crashed, cut_off, inject, paused, restarted, start_if_exited


@pytest.mark.long
@pytest.mark.timeout(7200)
def test_merges_continue_after_every_fault_in_every_container(engine, images, tmp_path_factory):
    services = (*SERVERS, *(role for role in roles(LEARNERS) if role != "open"), WATCHER)
    done = 0
    with running(engine, tmp_path_factory.mktemp("chaos"), images, ENDLESS) as cluster:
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
        assert_clean_finish(cluster, faults=done)
