"""A run that the compose.yaml of 350e636 began continues under today's, with the user's files."""

import shutil

import pytest

from tests.containers.checks import assert_clean_finish
from tests.containers.cluster import (
    ENDLESS,
    LEARNERS,
    RELEASED,
    WATCHER,
    append,
    cluster_of,
    roles,
    use_released_files,
)
from tests.containers.faults import inject, killed

ONE_OF_EACH_KIND = ("learner-c", "evaluator", "archive", WATCHER, "nats-2", "object-store")
PROXY = "http://127.0.0.1:9"  # within each container, where nothing listens


@pytest.mark.long
@pytest.mark.timeout(3600)  # only against a run without end: the waits follow progress
def test_a_released_run_continues_behind_a_proxy_and_through_kills(engine, clone):
    deploy = clone / "deploy"
    current = (deploy / "compose.yaml").read_text()
    shutil.copy(RELEASED / "compose.yaml", deploy)
    use_released_files(deploy, ENDLESS)

    with cluster_of(engine, clone) as cluster:
        cluster.project.compose("up", "-d")
        cluster.until(lambda status: status["step"] >= 4, "four merges are made")
        before = cluster.status()["step"]

        (deploy / "compose.yaml").write_text(current)
        append(deploy / "store.env", f"http_proxy={PROXY}\nHTTP_PROXY={PROXY}\n")
        cluster.project.compose("up", "-d")
        assert cluster.status()["step"] >= before
        cluster.project.compose("--profile", "watch", "up", "-d", "--no-deps", WATCHER)
        cluster.merge(2)
        for service in (cluster.status()["leader"], *ONE_OF_EACH_KIND):
            print(inject(cluster, killed, service), flush=True)
            cluster.merge(2)
        cluster.close()

        ending = ("open", *roles(LEARNERS), "evaluator")
        assert_clean_finish(cluster, ending, faults=1 + len(ONE_OF_EACH_KIND))
        assert "a power cut can destroy this run" in cluster.project.log("open")

        # The released way to a new run. podman 4.3 would make Compose recreate every container.
        run = deploy / "run.toml"
        run.write_text(run.read_text().replace('"compose"', '"second"'))
        cluster.project.compose("up", "-d", "--no-recreate")
        cluster.until(lambda status: status["step"] >= 1, "the second run merges")
