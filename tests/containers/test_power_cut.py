"""The run survives a restart of the engine and a power cut of its store. It needs root.

The store's volume is an ext4 file system in a file. That file holds what a disk would hold, without
what is still in the file system's cache, so a copy of it is the disk after a power cut.
"""

import os
import signal

import pytest

from tests.containers.checks import assert_clean_finish
from tests.containers.cluster import (
    ENDLESS,
    SERVERS,
    cluster_of,
    give_to_user,
    roles,
    use_released_files,
)
from tests.containers.engine import run_command
from tests.containers.images import EXAMPLES
from tests.support.example_scripts import SAVED
from tests.support.progress import Progress

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(3600),  # only against a run without end: the waits follow progress
    pytest.mark.skipif(os.getuid() != 0, reason="only root can mount a file system"),
]


def run(*command):
    run_command([str(word) for word in command], None, 120)


@pytest.fixture
def disk(tmp_path):
    folder = tmp_path / "disk"
    folder.mkdir()
    run("mkfs.ext4", "-q", folder.with_suffix(".before"), "16G")
    run("mount", "-o", "loop", folder.with_suffix(".before"), folder)
    folder.chmod(0o1777)
    run("sync", "--file-system", folder)
    yield folder
    run("umount", folder)
    for image in tmp_path.glob("disk.*"):
        image.unlink()


def volume_on(disk):
    return {"driver_opts": {"type": "none", "o": "bind", "device": str(disk)}}


def cut_power(cluster, disk):
    (disk / "unsynced").write_text("lost")
    cluster.project.engine.run("kill", "--signal", "KILL", *cluster.project.containers())
    run("cp", "--sparse=always", disk.with_suffix(".before"), disk.with_suffix(".after"))
    cluster.project.compose("down")
    run("umount", disk)
    run("mount", "-o", "loop", disk.with_suffix(".after"), disk)
    assert not any(path.read_text() == "lost" for path in disk.glob("unsynced"))


def assert_roles_return_after_sigterm(cluster, services):
    """An engine that shuts down sends SIGTERM, and then only the restart policy counts."""
    processes = {service: cluster.project.process(service) for service in services}
    for process in processes.values():
        assert process > 0
        os.kill(process, signal.SIGTERM)
    for service, process in processes.items():
        progress = Progress(f"{service} runs again", 90)
        while cluster.project.process(service) in (0, process):
            progress.check(None)
            progress.pause(1.0)


def test_a_script_continues_after_a_shutdown_and_a_power_cut(engine, clone, disk):
    give_to_user(clone / EXAMPLES)
    with cluster_of(engine, clone, {"store": volume_on(disk)}) as cluster:
        cluster.make(COMMAND="python train.py --images 15000")
        cluster.interrupt_make()
        cluster.merge(2)
        assert_roles_return_after_sigterm(cluster, roles(2))
        cluster.merge(4)
        print(f"the power is cut after merge {cluster.status()['step']}")

        cut_power(cluster, disk)

        cluster.project.compose("up", "-d")
        cluster.merge(2)
        assert_clean_finish(cluster, ("open", "evaluator", *roles(2)), faults=0)
    assert (clone / EXAMPLES / SAVED["train.py"]).exists()


def test_the_same_cut_destroys_a_run_in_the_object_store(engine, clone, disk):
    """The control, and the reason for the warning of compose-role."""
    use_released_files(clone / "deploy", ENDLESS, learners=1)
    with cluster_of(engine, clone, {"object-store": volume_on(disk)}) as cluster:
        cluster.project.compose("up", "-d", *SERVERS, "open", *roles(1))
        cluster.until(lambda status: status["step"] >= 4, "four merges are made")
        assert cluster.verified()["ok"]
        run("sync", "--file-system", disk)
        cluster.merge(4)

        cut_power(cluster, disk)

        cluster.project.compose("up", "-d", *SERVERS)
        cluster.status()
        done = cluster.run_cli("replay.cli", "verify", str(cluster.outside))
        print(done.stdout[-1500:], done.stderr[-1500:])
        assert done.returncode == 1
        assert "the blob is not in s3://" in done.stdout
