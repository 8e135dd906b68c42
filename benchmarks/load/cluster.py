"""A nats-server and a syncer as processes. Blobs are in /dev/shm, so only the tape uses disk."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from torch import nn

import decodiloco
from benchmarks.load.play import LoadCounts
from decodiloco.config import Config
from decodiloco.launch.folder import write_config
from streams.nats.server import NatsServer

FRAGMENTS, WIDTH = 3, 32
MEMORY = Path("/dev/shm")
STOP_SECONDS_MAX = 30.0


class LoadCluster:
    """A context manager for an open run; `start_syncer` adds a syncer."""

    def __init__(self, step_seconds: float) -> None:
        self._step_seconds = step_seconds
        self._stack = ExitStack()
        self._syncers: list[subprocess.Popen[bytes]] = []
        self.server: NatsServer
        self.config: Config

    def __enter__(self) -> LoadCluster:
        with ExitStack() as stack:
            memory = MEMORY if MEMORY.is_dir() else None
            self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=memory)))
            disk = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            self.server = NatsServer.start(disk / "nats")
            stack.callback(self.server.stop)
            here = {"store": f"file://{self.folder}/store", "nats": self.server.url}
            run = settings(self._step_seconds)
            self.config = write_config(self.folder, {"run": run, "here": here})
            decodiloco.open_run(self.config, small_model())
            stack.callback(self._stop_syncers)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @property
    def path(self) -> Path:
        """Where the run's config is."""
        return self.folder / "run.toml"

    def start_syncer(self) -> None:
        """A syncer, which takes over from the one before."""
        with (self.folder / "syncer.log").open("ab") as log:
            self._syncers.append(subprocess.Popen(
                [sys.executable, "-m", "decodiloco.cli", "syncer",
                 "--config", str(self.path), "--id", f"s{len(self._syncers)}"],
                stdout=log, stderr=log, env=one_thread(),
            ))  # fmt: skip

    def _stop_syncers(self) -> None:
        for process in self._syncers:
            process.terminate()
        for process in self._syncers:
            try:
                process.wait(STOP_SECONDS_MAX)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def play(self, learners: int, warm_seconds: float, seconds: float) -> LoadCounts:
        """Runs simulated learners in a process of their own, and counts after their warm-up."""
        times = self._step_seconds, warm_seconds, seconds
        arguments = self.path, learners, *times, self._syncers[-1].pid
        command = [sys.executable, "-m", "benchmarks.load.play", *map(str, arguments)]
        output = subprocess.check_output(command, text=True, env=one_thread())
        return LoadCounts(**json.loads(output.splitlines()[-1]))


def small_model() -> nn.Module:
    """Three linear layers, a fragment each: what matters here is how often they are merged."""
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(FRAGMENTS)))


def settings(step_seconds: float) -> dict[str, Any]:
    """One round per step and quorum 1, with timeouts that tolerate a busy machine."""
    return {
        "name": "load",
        "fragments": FRAGMENTS,
        "inner_steps": FRAGMENTS,
        "quorum": 1,
        "window": {"step_seconds": step_seconds, "upload_seconds": 0.01, "overlap": FRAGMENTS},
        "merge": {"staleness_versions_max": 8},
        "times": {
            "heartbeat_seconds": 0.5,
            "takeover_seconds": 2.0,
            "lost_seconds": 300.0,
            "orphan_seconds_max": 900.0,
        },
    }


def one_thread() -> dict[str, str]:
    """The environment of a process that computes with one thread."""
    return {**os.environ, "OMP_NUM_THREADS": "1"}
