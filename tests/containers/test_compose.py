"""The compose cluster trains to the end while containers are killed, and its tape verifies.

It needs docker, or podman and podman-compose; the images are built. `make compose-test` kills one
container of each kind. Without `--full-size`, as in CI, there are two learners and one kill.
"""

import shutil

import pytest
import yaml

from tests.containers.checks import assert_clean_finish, assert_page_is_served
from tests.containers.cluster import ENDLESS, LEARNERS, WATCHER, running
from tests.containers.engine import run_command
from tests.containers.faults import inject, killed
from tests.containers.images import copy_deploy
from tests.tidy.compose import VARIABLE, compose, services

STEPS = 120
ONE_OF_EACH_KIND = ("learner-c", "evaluator", "archive", WATCHER, "nats-2", "object-store")


@pytest.mark.long
@pytest.mark.timeout(3600)  # only against a run without end: the waits follow progress
def test_a_run_survives_killed_containers(engine, images, tmp_path_factory, full_size):
    steps, learners, others = (STEPS, LEARNERS, ONE_OF_EACH_KIND) if full_size else (ENDLESS, 2, ())
    with running(engine, tmp_path_factory.mktemp("kills"), images, steps, learners) as cluster:
        cluster.until(lambda status: status["step"] >= 4, "four merges are made")
        assert_page_is_served(cluster)
        for service in (cluster.status()["leader"], *others):
            print(inject(cluster, killed, service), flush=True)
            cluster.merge(2)
        if steps == ENDLESS:
            cluster.close()
        assert_clean_finish(cluster, faults=1 + len(others))


@pytest.mark.parametrize("left_out", [None, "object-store"])
def test_compose_accepts_the_file_with_its_public_images(engine, tmp_path, left_out):
    copy = copy_deploy(tmp_path / "deploy")
    shutil.copy(copy / "store.env.example", copy / "store.env")
    kept = {name: spec for name, spec in services().items() if name != left_out}
    if left_out:
        (copy / "compose.yaml").write_text(yaml.safe_dump({**compose(), "services": kept}))
    profiles = {name for spec in services().values() for name in spec.get("profiles", ())}
    command = [*engine.compose, "-f", "compose.yaml"]
    command += [word for name in sorted(profiles) for word in ("--profile", name)]

    read = yaml.safe_load(run_command([*command, "config"], copy, 60.0))

    public = {name: VARIABLE.sub(r"\2", spec["image"]) for name, spec in kept.items()}
    assert {name: spec["image"] for name, spec in read["services"].items()} == public
