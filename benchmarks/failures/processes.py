"""The processes of a trial, and how busy the cores were with them and with others."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from benchmarks.turns import ROOT

VARIABLES = {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": ""}


class Processes:
    """Each has a folder and a log of its name."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.running: dict[str, psutil.Popen] = {}
        self.orphans_cpu_seconds = 0.0  # of killed processes that this one cannot wait for

    def start(self, name: str, *command: object) -> psutil.Popen:
        home = self.folder / "homes" / name
        home.mkdir(parents=True, exist_ok=True)
        with (self.folder / f"{name}.log").open("ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            words = [*map(str, command)]
            self.running[name] = psutil.Popen(
                words, cwd=home, env=os.environ | VARIABLES, **streams
            )
        return self.running[name]

    def kill(self, name: str) -> None:
        """`kill -9` of a process and all that it has started."""
        process = self.running.pop(name)
        with suppress(psutil.NoSuchProcess):
            process.suspend()
            children = process.children(recursive=True)
            self.orphans_cpu_seconds += cpu_seconds(children)
            for each in (process, *children):
                with suppress(psutil.NoSuchProcess):
                    each.kill()
        process.wait()

    def cpu_seconds(self) -> float:
        """Of this process and all that it has ever started."""
        own = psutil.Process()
        return cpu_seconds([own, *own.children(recursive=True)]) + self.orphans_cpu_seconds


@contextmanager
def processes_in(folder: Path) -> Iterator[Processes]:
    processes = Processes(folder)
    try:
        yield processes
    finally:
        for name in [*processes.running]:
            processes.kill(name)


class CpuMeter:
    """Counts from when it is made."""

    def __init__(self, processes: Processes) -> None:
        self._processes = processes
        self._began = time.monotonic()
        self._busy_seconds = busy_seconds()
        self._own_seconds = processes.cpu_seconds()

    def shares(self) -> dict[str, float]:
        """Of the time of all cores. `outside` is the part of `busy` that was not the trial's."""
        all_seconds = (time.monotonic() - self._began) * psutil.cpu_count()
        busy = (busy_seconds() - self._busy_seconds) / all_seconds
        own = (self._processes.cpu_seconds() - self._own_seconds) / all_seconds
        return {"cores": psutil.cpu_count(), "busy": busy, "outside": max(0.0, busy - own)}


def busy_seconds() -> float:
    """Of the whole host. What a hypervisor gave to others counts too."""
    times = psutil.cpu_times()
    return times.user + times.nice + times.system + times.irq + times.softirq + times.steal


def cpu_seconds(processes: list[psutil.Process]) -> float:
    """With that of the children that they have waited for."""
    total = 0.0
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total
