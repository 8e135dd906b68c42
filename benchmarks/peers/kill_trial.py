"""Runs the learners of a comparison with another library, kills one, and collects step times.

For each step a learner appends a line to FOLDER/NAME.steps: the monotonic time at its end, then any
other numbers that its suite needs.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from threading import Event

from tests.support.process_cluster import ProcessCluster

READY_SECONDS_MAX = 120.0

NEVER = Event()  # never set: waiting for it sleeps

Line = tuple[float, ...]

Spawn = Callable[..., subprocess.Popen[bytes]]


@dataclass(frozen=True, slots=True)
class KillPlan:
    """Measuring starts once every learner has made `warm_steps`."""

    learners: Sequence[str]
    killed: str
    warm_steps: int
    before_seconds: float
    after_seconds: float


@dataclass(frozen=True, slots=True)
class StepTrace:
    """Each learner's steps, and the times of the measurement's start, kill and end."""

    begun: float
    killed: float
    ended: float
    steps: Mapping[str, Sequence[Line]]

    def before(self, name: str) -> list[Line]:
        """The steps that ended during the measurement, up to the kill."""
        return [line for line in self.steps[name] if self.begun <= line[0] < self.killed]

    def after(self, name: str) -> list[Line]:
        """The steps that ended during the measurement, since the kill."""
        return [line for line in self.steps[name] if self.killed <= line[0] < self.ended]

    def longest_after_seconds(self, *names: str) -> float:
        """The longest time that one of these was without a step, since the kill."""
        return max(_longest(self.killed, self.after(name), self.ended) for name in names)


def measure_kill(
    folder: Path, learner: Callable[[str], subprocess.Popen[bytes]], plan: KillPlan
) -> StepTrace:
    """Starts the learners, watches them for a while, kills one, and watches the others."""
    processes = {name: learner(name) for name in plan.learners}
    deadline = time.monotonic() + READY_SECONDS_MAX
    while any(len(_steps(folder, name)) < plan.warm_steps for name in processes):
        for name, process in processes.items():
            if process.poll() is not None:
                raise RuntimeError(f"{name} ended: {(folder / f'{name}.log').read_text()[-2000:]}")
        if time.monotonic() > deadline:
            raise RuntimeError(f"warm-up timed out after {READY_SECONDS_MAX:.0f} s, in {folder}")
        NEVER.wait(0.2)
    begun = time.monotonic()
    NEVER.wait(plan.before_seconds)
    killed = time.monotonic()
    processes[plan.killed].kill()
    NEVER.wait(plan.after_seconds)
    ended = time.monotonic()
    return StepTrace(begun, killed, ended, {name: _steps(folder, name) for name in processes})


def run_decodiloco(
    plan: KillPlan, step_seconds: Mapping[str, float], **settings: object
) -> StepTrace:
    window = {"step_seconds": min(step_seconds.values()), "upload_seconds": 0.05, "overlap": 3}
    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessCluster(Path(folder), window=window, **settings) as cluster,
    ):
        cluster.start("syncer", "syncer")
        command = sys.executable, "-m", "benchmarks.peers.sleeping_learner", f"{folder}/run.toml"

        def learner(name: str) -> subprocess.Popen[bytes]:
            cluster.spawn(name, *command, name, str(step_seconds[name]), folder)
            return cluster.processes[name]

        return measure_kill(Path(folder), learner, plan)


def gaps(lines: Sequence[Line]) -> list[float]:
    """Seconds from step to step."""
    return [later[0] - earlier[0] for earlier, later in pairwise(lines)]


class ProcessGroup(subprocess.Popen[bytes]):
    """A process with a session of its own: `kill` ends it and all that it has forked."""

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)


@contextmanager
def process_groups(folder: Path) -> Iterator[Spawn]:
    """Yields a function that starts a process, logging to FOLDER/NAME.log; kills all on exit."""
    env = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": ""}
    started: list[ProcessGroup] = []

    def spawn(name: str, *command: str) -> subprocess.Popen[bytes]:
        with (folder / f"{name}.log").open("wb") as log:
            started.append(
                ProcessGroup(command, stdout=log, stderr=log, env=env, start_new_session=True)
            )
        return started[-1]

    try:
        yield spawn
    finally:
        for process in started:
            process.kill()
            process.wait()


def environment(venv: Path, *packages: str) -> Path:
    """The Python of a venv with these packages, which are installed only if the list changed."""
    python, have = venv.absolute() / "bin" / "python", venv / "packages.txt"
    wanted = "\n".join(packages)
    if not have.exists() or have.read_text() != wanted:
        subprocess.run([sys.executable, "-m", "venv", str(venv)], check=True)
        subprocess.run([str(python), "-m", "pip", "install", "--quiet", *packages], check=True)
        have.write_text(wanted)
    return python


def _steps(folder: Path, name: str) -> list[Line]:
    """The complete lines that a learner has written so far."""
    path = folder / f"{name}.steps"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [tuple(map(float, line.split())) for line in lines]


def _longest(begun: float, steps: Sequence[Line], ended: float) -> float:
    return max(gaps([(begun,), *steps, (ended,)]))
