"""A wrapper for docker with compose, or podman with Docker's Compose or podman-compose."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE, STDOUT

from tests.support.progress import Progress


@dataclass(frozen=True, slots=True)
class Engine:
    """`program` runs containers, `compose` runs compose files on it."""

    program: str
    compose: tuple[str, ...]

    def run(self, *args: str, seconds: float = 120.0, check: bool = True) -> str:
        """A command's stdout. Raises AssertionError with its output if it fails."""
        return run_command([self.program, *args], None, seconds, check)

    @property
    def is_podman_compose(self) -> bool:
        return self.compose[-1].endswith("podman-compose")

    def runs_health_checks(self) -> bool:
        """Docker's engine does; podman leaves that to systemd, where there is one."""
        return self.program != "podman" or Path("/run/systemd/private").exists()

    def has(self, image: str) -> bool:
        """Whether an image is on this machine."""
        return bool(self.run("images", "--quiet", image))


@dataclass(frozen=True, slots=True)
class Project:
    """One compose file in a folder, under a project name of its own."""

    engine: Engine
    folder: Path
    name: str

    @property
    def network(self) -> str:
        """The full name of the compose file's network `run`."""
        return f"{self.name}_run"

    @property
    def client(self) -> list[str]:
        """What stands for `docker compose` in the guide."""
        return [*self.engine.compose, "-p", self.name]

    def compose(self, *args: str, seconds: float = 600.0, check: bool = True) -> str:
        """A compose command's stdout."""
        return run_command([*self.client, *args], self.folder, seconds, check)

    def container(self, service: str) -> str:
        """The name of a service's only container."""
        separator = "_" if self.engine.is_podman_compose else "-"
        return separator.join((self.name, service, "1"))

    def state(self, service: str) -> str:
        """created, running, paused, exited ..."""
        return self.inspect(service, "{{.State.Status}}")

    def exit_code(self, service: str) -> int | None:
        """That of the container, or of the role in it if it idles. None while the role runs."""
        if self.state(service) == "exited":
            return int(self.inspect(service, "{{.State.ExitCode}}"))
        read = ("exec", self.container(service), "cat", "/tmp/exit-code")
        code = self.engine.run(*read, check=False)
        return int(code) if code else None

    def containers(self, *filters: str) -> list[str]:
        """The names of the running containers."""
        options = [f"--filter={each}" for each in (f"name={self.name}", *filters)]
        return self.engine.run("ps", *options, "--format", "{{.Names}}", check=False).split()

    def process(self, service: str) -> int:
        """The host PID of the container's main process, or 0 if it is not running."""
        return int(self.inspect(service, "{{.State.Pid}}"))

    def log(self, service: str) -> str:
        """The container's stdout and stderr so far."""
        command = [self.engine.program, "logs", self.container(service)]
        return subprocess.run(command, stdout=PIPE, stderr=STDOUT, text=True, timeout=60).stdout

    def left(self) -> list[str]:
        """The names of all containers, networks and volumes of this project that are here."""
        kinds = (
            ("ps", "--all", "--format", "{{.Names}}"),
            ("network", "ls", "--format", "{{.Name}}"),
            ("volume", "ls", "--format", "{{.Name}}"),
        )
        names = [name for kind in kinds for name in self.engine.run(*kind).split()]
        return [name for name in names if name.startswith(self.name)]

    @contextmanager
    def health_checks(self) -> Iterator[None]:
        """Runs the checks that Compose waits for, where the engine does not do it."""
        is_done = threading.Event()

        def check() -> None:
            while not self.engine.runs_health_checks() and not is_done.wait(2.0):
                for name in self.containers("health=starting", "health=unhealthy"):
                    if "nats" in name:
                        _succeeds([self.engine.program, "healthcheck", "run", name])

        thread = threading.Thread(target=check)
        thread.start()
        try:
            yield
        finally:
            is_done.set()
            thread.join()

    def inspect(self, service: str, form: str) -> str:
        return self.engine.run("inspect", "--format", form, self.container(service)).strip()


def find_engine(podman_only: bool) -> Engine | str:
    """The engine of this machine, or the reason why there is none."""
    podman_compose = Path(sys.executable).with_name("podman-compose")
    if not podman_only and shutil.which("docker") and _succeeds(["docker", "info"]):
        if _succeeds(["docker", "compose", "version"]):
            return Engine("docker", ("docker", "compose"))
        return "docker answers, but `docker compose` is not installed"
    if shutil.which("podman") and _succeeds(["podman", "info"]):
        if podman_compose.exists():
            return Engine("podman", (str(podman_compose),))
        return 'podman answers, but podman-compose is not here: pip install "decodiloco[dev]"'
    return "podman does not answer" if podman_only else "neither docker nor podman answers"


@contextmanager
def podman_service(folder: Path) -> Iterator[str]:
    """Serves Docker's API on a socket in the folder. Gives its address."""
    address = f"unix://{folder / 'podman.sock'}"
    command = ["podman", "system", "service", "--time=0", address]
    with (folder / "podman.log").open("w") as log, subprocess.Popen(command, stderr=log) as service:
        try:
            progress = Progress("podman's service answers", 30.0)
            while not _succeeds(["podman", "--url", address, "version"]):
                progress.check(None)
                progress.pause()
            yield address
        finally:
            service.terminate()


def find_docker_compose() -> str | None:
    """Docker's Compose as a program of its own, unless it is version 1."""
    program = shutil.which("docker-compose")
    if program and not run_command([program, "version", "--short"], None, 60).startswith("1."):
        return program
    return None


def run_command(
    command: Sequence[str], folder: Path | None, seconds: float, check: bool = True
) -> str:
    """A command's stdout. Raises AssertionError with its output if it fails."""
    env = {**os.environ, "PODMAN_COMPOSE_WARNING_LOGS": "false"}
    done = subprocess.run(
        command, cwd=folder, env=env, capture_output=True, text=True, timeout=seconds
    )
    assert not check or done.returncode == 0, (
        f"{' '.join(command)}: exit code {done.returncode}\n{done.stdout}\n{done.stderr}"
    )
    return done.stdout


def _succeeds(command: Sequence[str], seconds: float = 30) -> bool:
    try:
        return subprocess.run(command, capture_output=True, timeout=seconds).returncode == 0
    except OSError, subprocess.TimeoutExpired:
        return False
