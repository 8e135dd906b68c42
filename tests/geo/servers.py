"""Runs NATS hub and region servers from the config files in deploy/geo."""

from __future__ import annotations

import os
import socket
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from streams.nats.server import find_binary
from tests.tidy.repository import ROOT

GEO = ROOT / "deploy" / "geo"
READY_SECONDS_MAX = 20.0
STOP_SECONDS_MAX = 30.0


class GeoServer:
    """A nats-server process. `within` is a command prefix, such as `ip netns exec NAME`."""

    def __init__(
        self, folder: Path, conf: Path, variables: dict[str, str], within: Sequence[str] = ()
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.listen = variables["LISTEN"]
        self._command = [*within, find_binary(), "-c", str(conf)]
        quoted = {name: f'"{value}"' for name, value in variables.items()}
        self._environment = {**os.environ, **quoted, "STORE_DIR": f'"{folder}/store"'}
        self.start()

    @property
    def url(self) -> str:
        return f"nats://{self.listen}"

    def start(self) -> None:
        with self.log_file.open("ab") as log:
            self.process = subprocess.Popen(
                self._command, env=self._environment, stdout=log, stderr=log, cwd=self.folder
            )

    def stop(self) -> None:
        stop_process(self.process, STOP_SECONDS_MAX)

    @property
    def log_file(self) -> Path:
        return self.folder / "nats-server.log"

    def wait_for_log(self, line: str, times: int = 1) -> None:
        """Wait until the server has logged `line` this many times."""
        deadline = time.monotonic() + READY_SECONDS_MAX
        while self.log_file.read_text(encoding="utf-8").count(line) < times:
            assert time.monotonic() < deadline, self.log_file.read_text(encoding="utf-8")[-2000:]
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(0.02)
                raise AssertionError(self.log_file.read_text(encoding="utf-8")[-2000:])


def stop_process(process: subprocess.Popen[bytes], seconds: float) -> None:
    """Terminate a process, and kill it if it has not exited after `seconds`."""
    process.terminate()
    try:
        process.wait(seconds)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def free_ports(count: int) -> list[int]:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [listener.getsockname()[1] for listener in sockets]
    for listener in sockets:
        listener.close()
    return ports
