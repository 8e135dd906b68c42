"""A small run of real processes: a NATS server, syncers and tiny learners.

Everything listens on 127.0.0.1, writes into one folder and is stopped by pid.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from decodiloco.config import Config
from decodiloco.launch.folder import write_config
from streams.nats.server import NatsServer
from tests.support.nats_cluster import NatsCluster

STOP_SECONDS_MAX = 30.0
TEXTS = Path(json.__file__).parent / "*.py"


class ProcessCluster:
    """Opens a run and owns its processes and NATS servers. A context manager."""

    def __init__(
        self,
        folder: Path,
        server: NatsServer | NatsCluster | None = None,
        here: dict[str, str] | None = None,
        **settings: Any,
    ):
        self.folder = folder
        self.config_path = str(folder / "run.toml")
        self.server = server or NatsServer.start(folder / "nats")
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        places = {"store": f"file://{folder}/store", "disk": f"{folder}/disk"}
        here = {**places, "nats": self.server.url, **(here or {})}
        try:
            self.config: Config = write_config(folder, {"run": tiny(**settings), "here": here})
            self.launch("open", "decodiloco.cli", "open", "--config", self.config_path)
            assert self.processes.pop("open").wait(120) == 0, self.log("open")
        except BaseException:
            self.server.stop()
            raise

    def __enter__(self) -> ProcessCluster:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes.values():
            if process.poll() is None:
                process.terminate()
        for process in self.processes.values():
            try:
                process.wait(STOP_SECONDS_MAX)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self.server.stop()

    def start(self, role: str, name: str, process: str | None = None) -> None:
        """Starts a role with an id. `process` names the process and its log, if the id is taken."""
        arguments = (role, "--config", self.config_path, "--id", name)
        self.launch(process or name, "decodiloco.cli", *arguments)

    def launch(self, name: str, module: str, *arguments: str) -> None:
        self.spawn(name, sys.executable, "-m", module, *arguments)

    def spawn(self, process: str, *command: str) -> None:
        with (self.folder / f"{process}.log").open("ab") as log:
            self.processes[process] = subprocess.Popen(
                command,
                stdout=log,
                stderr=log,
                env={**os.environ, "OMP_NUM_THREADS": "1"},
            )

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(encoding="utf-8")

    async def ended(self, name: str, seconds: float = 60.0) -> int:
        """Waits for a process to exit and returns its exit code."""
        return await asyncio.to_thread(self.processes[name].wait, seconds)

    def replay(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-m", "replay.cli", *arguments],
            capture_output=True,
            text=True,
            timeout=240,
        )

    def verified(self) -> dict[str, Any]:
        """Records the tape and returns the JSON report of `replay verify`, which must succeed."""
        tape = self.folder / "exported.tape"
        place = f"{self.server.url}/{self.config.run.name}"
        recorded = self.replay("record", place, "-o", str(tape))
        assert recorded.returncode == 0, recorded.stderr
        here = self.config.here
        endpoint = ("--store-endpoint", here.store_endpoint) if here.store_endpoint else ()
        proof = self.replay("verify", str(tape), "--store", here.store, *endpoint, "--json")
        assert proof.returncode == 0, proof.stdout + proof.stderr
        return json.loads(proof.stdout.splitlines()[-1])


def tiny(**settings: Any) -> dict[str, Any]:
    """A run with four fragments whose steps take a few milliseconds."""
    return {
        "name": "tiny",
        "fragments": 4,
        "inner_steps": 40,
        "window": {"step_seconds": 0.01, "upload_seconds": 0.02, "overlap": 3},
        "merge": {"staleness_versions_max": 8},
        "times": {
            "heartbeat_seconds": 0.2,
            "takeover_seconds": 1.5,
            "lost_seconds": 4.0,
            "orphan_seconds_max": 120.0,
            "fetch_seconds_max": 1.0,
        },
        "model": {"layers": 1, "width": 16, "heads": 2, "context": 16},
        "training": {"data": str(TEXTS), "batch_sequences": 2},
        **settings,
    }


async def until(condition: Callable[[], bool], what: str, seconds: float = 60.0) -> None:
    """Polls a condition and fails after `seconds`."""
    deadline = time.monotonic() + seconds
    while True:
        began_seconds = time.thread_time()
        if condition():
            return
        assert time.monotonic() < deadline, f"timed out waiting for: {what}"
        # Some conditions read a whole tape, and must not keep a core busy.
        await asyncio.sleep(max(0.01, 9 * (time.thread_time() - began_seconds)))
