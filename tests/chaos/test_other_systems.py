"""On Linux, without the names that macOS or Windows lacks. Nothing here ran on those systems."""

import os
import socket
from multiprocessing import forkserver
from pathlib import Path

import psutil
import pytest

from decodiloco.launch.placement import loopback_interface
from streams.events import FragmentMerged
from tests.chaos.cluster import assert_error, run_python, watched_cluster
from tests.chaos.test_trainer_ranks import TRAINING, is_gone
from tests.support import without_linux
from tests.support.process_cluster import ProcessCluster, until
from tests.support.tape_queries import select_events

WINDOWS = """
import signal, sys, typer
del signal.SIGHUP
sys.modules["fcntl"], sys.platform = None, "win32"
"""


@pytest.fixture
def like_macos(monkeypatch):
    """Applies to new interpreters, not to forks."""
    forkserver.ensure_running()  # or it may start with this path, and serve later tests with it
    folder = str(Path(without_linux.__file__).parent)
    monkeypatch.setenv("PYTHONPATH", folder, prepend=os.pathsep)
    assert run_python("-c", "import os; os.pipe2").returncode == 1


@pytest.mark.long
async def test_a_learner_trains_and_stops_without_the_names_of_linux(tmp_path, like_macos):
    async with watched_cluster(tmp_path, inner_steps=8) as (cluster, follower):
        ProcessCluster.launch(cluster, "a", "decodiloco", "learner", cluster.config_path, "--id=a")
        cluster.start("syncer", "one")
        await wait_for(FragmentMerged, cluster, follower)

        cluster.processes["a"].terminate()

        await cluster.expect_exit("a")


@pytest.mark.long
async def test_ranks_train_and_die_with_their_launcher_without_prctl(tmp_path, like_macos):
    async with watched_cluster(tmp_path, training=TRAINING, inner_steps=8) as (cluster, follower):
        ProcessCluster.launch(cluster, "s", "decodiloco", "syncer", cluster.config_path, "--id=s")
        arguments = ("2", "learner", cluster.config_path, "--id=a")
        ProcessCluster.launch(cluster, "a", "decodiloco.cli.launch_ranks", *arguments)
        await wait_for(FragmentMerged, cluster, follower)
        children = psutil.Process(cluster.processes["a"].pid).children()

        cluster.kill("a")

        assert len(children) >= 2
        await until(lambda: all(map(is_gone, children)), "the ranks have ended", 10)
        verified = run_python("-m", "replay.cli", "verify", tmp_path)
        assert verified.returncode == 0, verified.stderr


async def wait_for(kind, cluster, follower):
    def has_happened():
        for name, process in cluster.processes.items():
            assert process.poll() is None, cluster.log(name)
        return bool(select_events(follower.tape, kind))

    await until(has_happened, kind.kind, 120)


@pytest.mark.parametrize("name", ["lo", "lo0"])
def test_ranks_use_the_loopback_interface_that_exists(monkeypatch, name):
    monkeypatch.setattr(socket, "if_nameindex", lambda: [(1, name), (2, "en0")])
    assert loopback_interface() == name


@pytest.mark.parametrize("program", ["decodiloco", "replay"])
def test_a_program_on_windows_names_wsl(program):
    script = f"{WINDOWS}from {program}.cli import main; main()"
    assert_error(run_python("-c", script, "verify"), 2, "use WSL")


def test_joining_on_windows_names_wsl():
    done = run_python("-c", f"{WINDOWS}import decodiloco; decodiloco.join")
    assert "native Windows is not supported; use WSL" in done.stderr.splitlines()[-1]
