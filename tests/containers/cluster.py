"""Runs deploy/compose.yaml as its guide says, and observes the run through published ports."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tomllib
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from pathlib import Path
from typing import Any

import yaml

from decodiloco.launch.config import to_toml
from streams.errors import TransientError
from streams.events import FragmentMerged, HardshipInjected, RunClosed
from streams.nats.connection import Connection, connect
from tests.containers.engine import Engine, Project
from tests.geo.servers import free_ports
from tests.support.progress import STALL_SECONDS_MAX, Progress

NATS = ("nats-1", "nats-2", "nats-3")
SERVERS = (*NATS, "object-store")
INNER_PORTS = dict.fromkeys(NATS, 4222) | {"object-store": 8333}
WATCHER = "exporter"
PAGE = "page"
LEARNERS = 4
ENDLESS = 100_000  # merges of a run that the test closes
USER = 54321  # has no entry in /etc/passwd
RELEASED = Path(__file__).with_name("released")  # files of deploy/ at commit 350e636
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
STATUS_POLL_SECONDS = 5.0  # each poll starts a process, which competes with the cluster


class ComposeCluster:
    """The cluster of one clone. Its servers publish `ports` on 127.0.0.1."""

    def __init__(self, project: Project, ports: Mapping[str, int]) -> None:
        self.project = project
        self.making: subprocess.Popen[bytes] | None = None
        self._ports = ports
        self._nats = ",".join(f"nats://127.0.0.1:{ports[name]}" for name in NATS)
        self._incarnation = os.getpid()
        self._message_number = 0

    @property
    def tables(self) -> dict[str, Any]:
        """The config of the latest run."""
        deploy = self.project.folder
        return tomllib.loads(max(deploy.glob("runs/*"), default=deploy / "run.toml").read_text())

    @property
    def outside(self) -> Path:
        """A config that reaches the latest run from the host."""
        tables = self.tables
        here = tables["here"]
        here["nats"] = self._nats
        if "store_endpoint" in here:
            here["store_endpoint"] = f"http://127.0.0.1:{self._ports['object-store']}"
        else:
            form = '{{range .Mounts}}{{if eq .Destination "/store"}}{{.Source}}{{end}}{{end}}'
            here["store"] = f"file://{self.project.inspect('syncer-1', form)}"
        path = self.project.folder / "outside.toml"
        path.write_text(to_toml(tables))
        return path

    @property
    def output(self) -> str:
        """What the latest `make compose` has printed."""
        return (self.project.folder / "make.log").read_text()

    def make_command(self, **settings: object) -> list[str]:
        settings["COMPOSE"] = shlex.join(self.project.client)
        words = [f"{name}={value}" for name, value in settings.items()]
        return ["make", "-C", str(self.project.folder.parent), "compose", *words]

    def make(self, **settings: object) -> None:
        """Starts `make compose`, and waits until it names the dashboard or ends."""
        with (self.project.folder / "make.log").open("w") as log:
            command = self.make_command(**settings)
            self.making = subprocess.Popen(command, stdout=log, stderr=log, process_group=0)
        progress = Progress("`make compose` has started the run", 2 * STALL_SECONDS_MAX)
        while "Dashboard: " not in self.output and self.making.poll() is None:
            progress.check(len(self.output))
            progress.pause()

    def make_exit_code(self) -> int:
        assert self.making is not None
        return self.making.wait(STALL_SECONDS_MAX)

    def interrupt_make(self) -> None:
        """As Ctrl-C does."""
        if self.making is not None and self.making.poll() is None:
            os.killpg(self.making.pid, signal.SIGINT)
            self.make_exit_code()

    def tool(self, *args: str) -> str:
        """The output of `docker compose run --rm`."""
        return self.project.compose("run", "--rm", "-T", *args)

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
        """Asks the run to end once all learners are back: a later one never reaches the tape."""
        self.until(
            lambda status: all(learner["state"] == "training" for learner in status["learners"]),
            "all learners train",
        )
        self.tool("close")

    def verified(self) -> dict[str, Any]:
        """The report of `replay verify --invariants` on the live servers."""
        return json.loads(self.tool("replay", "verify", "--invariants", "--json").splitlines()[-1])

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
        self._retry(lambda nats: nats.inbox(self.tables["run"]["name"], "home").send(message))

    def merge(self, more: int) -> None:
        """Waits for so many more merges on the tape. The run must not end meanwhile."""

        async def one_merge(connection: Connection) -> None:
            tape = connection.tape(self.tables["run"]["name"])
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
    """The services that every run needs, and that end with it."""
    return ("syncer-1", "syncer-2", "archive", *(f"learner-{x}" for x in "abcdefgh"[:learners]))


@contextmanager
def cluster_of(
    engine: Engine, clone: Path, volumes: Mapping[str, Any] | None = None, builds: bool = False
) -> Iterator[ComposeCluster]:
    """Starts nothing. On exit, it removes the cluster and checks that nothing is left.

    Unless it `builds`, a build only takes the session's image: podman needs a minute to find that
    nothing has changed.
    """
    if not builds:
        (image,) = re.findall("DECODILOCO_IMAGE=(localhost.+)", (clone / "deploy/.env").read_text())
        (clone / "deploy/Dockerfile").write_text(f"FROM {image}\n")
        (clone / ".dockerignore").write_text("deploy/wheels\n")
    page_port, *server_ports = free_ports(1 + len(SERVERS))
    ports = dict(zip(SERVERS, server_ports, strict=True))
    project = Project(engine, clone / "deploy", f"decodiloco-trial-{os.getpid()}")
    append(project.folder / ".env", f"PAGE_PORT={page_port}\n")
    _write_override(project.folder, ports, volumes or {})
    cluster = ComposeCluster(project, ports)
    try:
        with project.health_checks():
            yield cluster
    except BaseException:
        for service in (*SERVERS, "open", *roles(LEARNERS), "evaluator", WATCHER, PAGE):
            print(f"--- {service}\n{project.log(service)[-2000:]}")
        if cluster.making:
            print(f"--- make\n{cluster.output[-4000:]}")
        raise
    finally:
        cluster.interrupt_make()
        project.compose("--profile", "watch", "down", "-v", "-t", "5", check=False)
        left = project.left()
    assert not left, f"still there after `down -v`: {left}"


def _write_override(deploy: Path, ports: Mapping[str, int], volumes: Mapping[str, Any]) -> None:
    """Opens the servers' ports on 127.0.0.1.

    Learners get few CPU shares, since four of them would starve the observers. Their /etc/passwd is
    fixed, since podman would add the user to it, and Docker does not.
    """
    services: dict[str, Any] = {
        name: {"ports": [f"127.0.0.1:{port}:{INNER_PORTS[name]}"]} for name, port in ports.items()
    }
    (deploy / "passwd").write_text("decodiloco:x:10001:10001::/var/lib/decodiloco:/bin/sh\n")
    for role in roles(LEARNERS):
        if role.startswith("learner"):
            services[role] = {"cpu_shares": 64, "volumes": ["./passwd:/etc/passwd:ro"]}
    override = {"services": services, "volumes": dict(volumes)}
    (deploy / "compose.override.yaml").write_text(yaml.safe_dump(override))


def use_released_files(deploy: Path, merges: int, learners: int = LEARNERS) -> None:
    """The .env, store.env and run.toml of a user of 350e636, with a small model."""
    run = (RELEASED / "run.toml").read_text()
    changes = {
        "inner_steps = 12": "inner_steps = 96",
        "= 180": f"= {merges}",
        f"learners_min = {LEARNERS}": f"learners_min = {learners}",
    }
    for was, becomes in changes.items():
        assert run.count(was) == 1
        run = run.replace(was, becomes)
    (deploy / "run.toml").write_text(run + SMALL)
    (deploy / ".env").write_text((RELEASED / "env").read_text() + (deploy / ".env").read_text())
    (deploy / "store.env").write_text("".join(f"{key}={text}\n" for key, text in SECRETS.items()))


def give_to_user(folder: Path) -> int:
    """Makes the folder one of a user other than root. Returns that user."""
    if os.getuid() == 0:
        os.chown(folder, USER, USER)
    return folder.stat().st_uid


def append(path: Path, text: str) -> None:
    path.write_text(path.read_text() + text)
