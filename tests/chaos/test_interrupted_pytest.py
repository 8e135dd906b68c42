"""An interrupted test run leaves no server or child process behind."""

import asyncio
import shutil
import signal
import subprocess
import sys

import psutil
import pytest

from streams.nats.server import NatsServer
from tests.support.process_cluster import until

pytestmark = pytest.mark.long

LEAKING_TEST = """
import subprocess, time
from pathlib import Path
from streams.nats.server import NatsServer

def test_leak():
    server = NatsServer.start(Path("nats").absolute())
    daemon = "sleep 300 >/dev/null & echo $!"
    orphan = subprocess.check_output(daemon, shell=True, env={}, start_new_session=True)
    print(server.pid, int(orphan), flush=True)
    while True:  # signal.pause() would miss a signal that arrives just before it blocks
        time.sleep(0.1)
"""


def is_alive(pid):
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.skipif(sys.platform != "linux", reason="the watchdog needs Linux")
@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM", "SIGKILL"])
def test_an_interrupted_run_kills_its_own_processes_only(tmp_path, pytestconfig, monkeypatch, name):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "test_leak.py").write_text(LEAKING_TEST)
    shutil.copy(pytestconfig.rootpath / "tests" / "conftest.py", tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(pytestconfig.rootpath))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    command = [sys.executable, "-m", "pytest", "-qs"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as run:
        unrelated = NatsServer.start(tmp_path / "unrelated")
        try:
            pids = [int(pid) for pid in run.stdout.readline().split()]
            assert [is_alive(pid) for pid in pids] == [True, True]

            run.send_signal(signal.Signals[name])

            asyncio.run(until(lambda: not any(map(is_alive, pids)), "both are killed", 20))
            assert is_alive(unrelated.pid)
        finally:
            run.kill()
            unrelated.stop()
