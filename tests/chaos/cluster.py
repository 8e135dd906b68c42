"""Shared drivers: a cluster of forked processes, an observer of its run, `up` and `demo`."""

import asyncio
import json
import os
import subprocess
import sys
import time
from contextlib import aclosing, asynccontextmanager, contextmanager

import psutil

from decodiloco.connect.backends import open_backends
from decodiloco.launch.config import to_toml
from decodiloco.store.run.stored_opening import read_opening
from streams.nats.server import NatsServer
from tests.support import pace
from tests.support.builders import closing
from tests.support.forked import ForkedProcess, decodiloco, json_output, replay
from tests.support.hostile_learner import following
from tests.support.process_cluster import TEXTS, ProcessCluster, tiny, until

STDLIB_TEXTS = TEXTS.parent.parent / "*.py"  # too much for the model to memorize
DEMO_SECONDS_MAX = 280
SMALL_MODEL = ("--set", "model.width=32")


class ForkedCluster(ProcessCluster):
    """A `ProcessCluster` whose processes start without import time."""

    replay = staticmethod(replay)

    def launch(self, name, module, *arguments):
        self.processes[name] = ForkedProcess(module, *arguments, stdout=self.folder / f"{name}.log")

    def start_all(self, syncers=("one",), learners="ab"):
        for name in syncers:
            self.start("syncer", name)
        for name in learners:
            self.start("learner", name)

    def kill(self, *names):
        for name in names:
            self.processes[name].kill()
            self.processes[name].wait()

    async def restart_server(self):
        """Starts a killed NATS server again on the same port."""
        port = int(self.server.url.rpartition(":")[2])
        self.server = await asyncio.to_thread(NatsServer.start, self.folder / "nats", port)

    def status(self):
        return json_output(decodiloco("status", self.config_path, "--json"))

    async def wait_for_log(self, name, text, seconds=60.0):
        process = self.processes[name]
        await until(lambda: text in self.log(name) or process.poll() is not None, text, seconds)
        assert text in self.log(name), self.log(name)[-2000:]

    async def expect_exit(self, *names, code=0):
        for name in names:
            assert await self.ended(name, 120) == code, self.log(name)[-2000:]
            assert "Traceback" not in self.log(name), self.log(name)

    async def close_run(self, follower, *names):
        """Closes the run and waits until these processes have exited cleanly."""
        await follower.backends.inboxes["home"].send(closing())
        await self.expect_exit(*names)
        last = await follower.backends.tape.last()
        await until(lambda: len(follower.tape) >= last, "the follower has caught up")


@asynccontextmanager
async def watch(config):
    """Follows a run's tape over a separate connection."""
    backends = await open_backends(config, "watcher")
    try:
        (first,) = await backends.tape.read(0, 1)
        opening = await asyncio.to_thread(read_opening, backends.store, first.event)
        async with following(backends, opening) as follower:
            yield follower
    finally:
        await backends.close()


@asynccontextmanager
async def watched_cluster(folder, **settings):
    """An opened run without processes, and a follower of its tape."""
    with ForkedCluster(folder, **settings) as cluster:
        async with watch(cluster.config) as follower:
            yield cluster, follower


@contextmanager
def collect_heartbeats(follower):
    """Yields a growing list of (monotonic time of arrival, heartbeat)."""
    received = []

    async def listen():
        async with aclosing(follower.backends.heartbeats.listen()) as heartbeats:
            async for heartbeat in heartbeats:
                received.append((time.monotonic(), heartbeat))

    task = asyncio.create_task(listen())
    try:
        yield received
    finally:
        task.cancel()


@contextmanager
def up(tmp_path, *options):
    """Runs `decodiloco up` in the yielded folder. On exit, closes the run and checks its end."""
    folder, config, out = tmp_path / "run", tmp_path / "run.toml", tmp_path / "up.out"
    here = {"nats": "nats://127.0.0.1:0", "store": f"file://{folder}/store"}
    config.write_text(to_toml({"run": tiny(), "here": here}))
    options += ("--config", config, "--dir", folder, "--learners", 1, "--syncers", 1, "--json")
    process = ForkedProcess(
        "decodiloco.cli", "up", "--no-page", *options, stdout=out, stderr=tmp_path / "up.log"
    )
    try:
        yield folder
        assert decodiloco("close", folder).returncode == 0
        assert process.wait(120) == 0, (tmp_path / "up.log").read_text()
        assert json.loads(out.read_text())["digests_equal"] is True
    finally:
        process.terminate()
        process.wait(120)


def demo_arguments(folder):
    return (
        "demo",
        "--no-page",
        "--json",
        "--learners",
        "2",
        "--dir",
        folder,
        "--data",
        STDLIB_TEXTS,
        *SMALL_MODEL,
    )


def demo(folder, *options):
    """With a small model, at the pace of the usual one. The test of signals trains that."""
    environment = os.environ | {pace.VARIABLE: "0.12"}
    return decodiloco(*demo_arguments(folder), *options, timeout=DEMO_SECONDS_MAX, env=environment)


def run_python(*arguments, env=None):
    """Runs a new interpreter, for tests that a fork cannot serve."""
    command = [sys.executable, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=590, env=env)


def assert_error(done, exit_code, text=""):
    """The command failed with a single line on stderr that contains `text`."""
    assert (done.returncode, len(done.stderr.splitlines())) == (exit_code, 1), done.stderr
    assert text in done.stderr


def supervised_pids(folder):
    return {name: pid for name, pid, _ in json.loads((folder / "processes.json").read_text())}


def processes_of(folder):
    """Other processes that name a folder in their command line, or have a file open in it."""
    return [
        each.info
        for each in psutil.process_iter(["pid", "cmdline", "open_files"])
        if each.pid != os.getpid() and str(folder) in str(each.info)
    ]
