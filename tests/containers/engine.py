"""A wrapper for docker with compose, or podman with podman-compose."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE, STDOUT

HEALTHY_SECONDS_MAX = 120.0


@dataclass(frozen=True, slots=True)
class Engine:
    """`program` runs containers, `compose` runs compose files on it."""

    program: str
    compose: tuple[str, ...]

    def run(self, *args: str, seconds: float = 120.0, check: bool = True) -> str:
        """A command's stdout. Raises AssertionError with its output if it fails."""
        return run_command([self.program, *args], None, seconds, check)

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

    def compose(self, *args: str, seconds: float = 180.0, check: bool = True) -> str:
        """A compose command's stdout."""
        command = [*self.engine.compose, "-p", self.name]
        for file in ("compose.yaml", "compose.override.yaml"):
            command += ["-f", file]
        return run_command([*command, *args], self.folder, seconds, check)

    def container(self, service: str) -> str:
        """The name of a service's only container."""
        separator = "_" if self.engine.program == "podman" else "-"
        return separator.join((self.name, service, "1"))

    def state(self, service: str) -> str:
        """created, running, paused, exited ..."""
        return self._inspect(service, "{{.State.Status}}")

    def exit_code(self, service: str) -> int:
        return int(self._inspect(service, "{{.State.ExitCode}}"))

    def process(self, service: str) -> int:
        """The host PID of the container's main process, or 0 if it is not running."""
        return int(self._inspect(service, "{{.State.Pid}}"))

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

    def wait_until_healthy(self, services: Sequence[str]) -> None:
        """Runs the services' health checks until they pass, where the engine does not do it.

        An engine that runs them itself also lets compose wait for them.
        """
        if self.engine.runs_health_checks():
            return
        deadline = time.monotonic() + HEALTHY_SECONDS_MAX
        for service in services:
            check = [self.engine.program, "healthcheck", "run", self.container(service)]
            while not _succeeds(check, seconds=120):
                assert time.monotonic() < deadline, f"{service} does not become healthy"

    def _inspect(self, service: str, form: str) -> str:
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
    except (OSError, subprocess.TimeoutExpired):
        return False
