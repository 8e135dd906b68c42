"""Runs deploy/compose.yaml with a short run, and observes it through published ports."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from pathlib import Path
from typing import Any

import yaml

from streams.errors import TransientError
from streams.events import FragmentMerged, HardshipInjected, RunClosed
from streams.nats.connection import Connection, connect
from tests.containers.engine import Engine, Project
from tests.containers.images import copy_deploy
from tests.geo.servers import free_ports
from tests.support.progress import STALL_SECONDS_MAX, Progress
from tests.tidy.compose import services

NATS = ("nats-1", "nats-2", "nats-3")
SERVERS = (*NATS, "object-store")
INNER_PORTS = dict.fromkeys(NATS, 4222) | {"object-store": 8333}
WATCHER = "exporter"
PAGE = "page"
LEARNERS = 4
ENDLESS = 100_000  # merges of a run that the test closes
RUN = "compose"
SENDER = "breaker"
SECRETS = {"AWS_ACCESS_KEY_ID": "containers", "AWS_SECRET_ACCESS_KEY": "containers-secret"}
SMALL = """
[run.model]
layers = 1
width = 32
heads = 2
context = 32

[run.training]
batch_sequences = 32
checkpoint_steps = 96
evaluate_tokens = 4096

[run.retention]
keep_merges = 0
"""
STATUS_POLL_SECONDS = 2.0  # each poll starts a process, which competes with the cluster


class ComposeCluster:
    """A running compose cluster. `outside` is a run.toml that reaches it from the host."""

    def __init__(self, project: Project, outside: Path, nats: str, roles: tuple[str, ...]) -> None:
        self.project = project
        self.roles = roles
        self.outside = outside
        self._nats = nats
        self._incarnation = os.getpid()
        self._message_number = 0

    def status(self) -> dict[str, Any]:
        """The report of `decodiloco status`, retried while the command fails."""
        progress = Progress("`status` answers")
        while True:
            done = self.run_cli("decodiloco.cli", "status", str(self.outside), "--json")
            if done.returncode == 0:
                return json.loads(done.stdout.splitlines()[-1])
            progress.check(None, done.stderr[-2000:])
            progress.pause(STATUS_POLL_SECONDS)

    def close(self) -> None:
        """Asks the run to end."""
        done = self.run_cli("decodiloco.cli", "close", str(self.outside))
        assert done.returncode == 0, done.stderr

    def verified(self) -> dict[str, Any]:
        """The report of `replay verify --invariants` on the live servers."""
        done = self.run_cli("replay.cli", "verify", str(self.outside), "--invariants", "--json")
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
        return json.loads(done.stdout.splitlines()[-1])

    def until(self, holds: Callable[[dict[str, Any]], bool], what: str) -> None:
        """Waits until the status report satisfies `holds`, for as long as the run advances."""
        progress = Progress(what)
        while not holds(status := self.status()):
            progress.check((status["phase"], len(status["learners"]), status["step"]), status)
            progress.pause(STATUS_POLL_SECONDS)

    def report_fault(self, fault: str, target: str) -> None:
        """Send a fault to the run's inbox, so that the tape records it."""
        self._message_number += 1
        message = HardshipInjected(
            speaker=SENDER,
            life=self._incarnation,
            said=self._message_number,
            hardship=fault,
            target=target,
            seed=0,
        )
        self._retry(lambda nats: nats.inbox(RUN, "home").send(message))

    def merge(self, more: int) -> None:
        """Waits for so many more merges on the tape. The run must not end meanwhile."""

        async def one_merge(connection: Connection) -> None:
            tape = connection.tape(RUN)
            async with aclosing(tape.follow(await tape.last())) as records:
                async for envelope in records:
                    assert not isinstance(envelope.event, RunClosed), "the run closed too early"
                    if isinstance(envelope.event, FragmentMerged):
                        return

        try:
            for _ in range(more):
                self._retry(one_merge)
        except TimeoutError:
            raise AssertionError(f"no merge for {STALL_SECONDS_MAX:.0f} s") from None

    def _retry(self, work: Callable[[Connection], Awaitable[object]]) -> None:
        """Run `work` on a new connection, retrying while the servers recover."""

        async def attempts() -> None:
            async with asyncio.timeout(STALL_SECONDS_MAX):
                while True:
                    try:
                        connection = await connect(self._nats, SENDER)
                        try:
                            await work(connection)
                            return
                        finally:
                            await connection.close()
                    except TransientError:
                        await asyncio.sleep(0.5)

        asyncio.run(attempts())

    def run_cli(self, module: str, *args: str) -> subprocess.CompletedProcess[str]:
        """Runs one of our commands on the host. Each of its waits has a limit of its own."""
        command = [sys.executable, "-m", module, *args]
        env = {**os.environ, **SECRETS, "OMP_NUM_THREADS": "1"}
        return subprocess.run(command, env=env, capture_output=True, text=True)


def roles(learners: int) -> tuple[str, ...]:
    """The services that `up` starts and that end with the run, with only so many learners."""
    spare = [name for name in services() if name.startswith("learner-")][learners:]
    return tuple(
        name
        for name, service in services().items()
        if name not in (*SERVERS, PAGE, *spare) and not service.get("profiles")
    )


@contextmanager
def running(
    engine: Engine,
    folder: Path,
    variables: Mapping[str, str],
    steps: int,
    learners: int = LEARNERS,
    tables: str = SMALL,
) -> Iterator[ComposeCluster]:
    """Start the cluster. On exit, remove it with its volumes and check that nothing is left."""
    page_port, *server_ports = free_ports(1 + len(SERVERS))
    ports = dict(zip(SERVERS, server_ports, strict=True))
    copy = _prepare(folder, {**variables, "PAGE_PORT": str(page_port)}, learners, ports)
    _write_runs(copy, steps, learners, tables, ports)
    project = Project(engine, copy, f"decodiloco-trial-{os.getpid()}")
    everybody = (*roles(learners), WATCHER, PAGE)
    try:
        project.compose("up", "-d", "--no-build", *SERVERS)
        project.wait_until_healthy(SERVERS)
        project.compose("--profile", "watch", "up", "-d", "--no-build", *everybody, seconds=300)
        nats = ",".join(f"nats://127.0.0.1:{ports[name]}" for name in NATS)
        yield ComposeCluster(project, copy / "outside.toml", nats, roles(learners))
    except BaseException:
        for service in (*SERVERS, *everybody):
            print(f"--- {service}\n{project.log(service)[-2000:]}")
        raise
    finally:
        project.compose("--profile", "watch", "down", "-v", "-t", "5", check=False)
        left = project.left()
    assert not left, f"still there after `down -v`: {left}"


def _prepare(
    folder: Path, variables: Mapping[str, str], learners: int, ports: Mapping[str, int]
) -> Path:
    """A copy of deploy/ with secrets, variables, and ports open on 127.0.0.1.

    Learners get few CPU shares, since four of them would starve the observers.
    """
    copy = copy_deploy(folder / "deploy")
    _write(copy / ".env", "".join(f"{name}={text}\n" for name, text in variables.items()))
    _write(copy / "store.env", "".join(f"{name}={text}\n" for name, text in SECRETS.items()))
    opened: dict[str, Any] = {
        name: {"ports": [f"127.0.0.1:{port}:{INNER_PORTS[name]}"]} for name, port in ports.items()
    }
    last = {role: {"cpu_shares": 64} for role in roles(learners) if role.startswith("learner")}
    _write(copy / "compose.override.yaml", yaml.safe_dump({"services": opened | last}))
    return copy


def _write_runs(
    copy: Path, steps: int, learners: int, tables: str, ports: Mapping[str, int]
) -> None:
    """Shortens run.toml. `outside.toml` describes the same run as reached from the host."""
    run, here = (copy / "run.toml").read_text(encoding="utf-8").split("[here]")
    changes = {
        "inner_steps = 12": "inner_steps = 96",
        "= 180": f"= {steps}",
        f"learners_min = {LEARNERS}": f"learners_min = {learners}",
    }
    for was, becomes in changes.items():
        assert run.count(was) == 1
        run = run.replace(was, becomes)
    run += tables
    _write(copy / "run.toml", f"{run}\n[here]{here}")
    for name, port in ports.items():
        address = f"//{name}:{INNER_PORTS[name]}"
        assert address in here
        here = here.replace(address, f"//127.0.0.1:{port}")
    _write(copy / "outside.toml", f"{run}\n[here]{here}")


def _write(path: Path, text: str) -> None:
    path.write_text(text, encoding="utf-8")
