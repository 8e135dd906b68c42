"""Real servers on this machine, and a line to them that counts bytes and may be slow."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import closing, suppress
from pathlib import Path

from decodiloco.launch.folder import write_config
from replay import open_tape
from streams.nats.server import NatsServer
from tests.support.s3_server import S3Server

BURST_SECONDS = 0.02


class Line:
    """Bytes per second by direction, shared by all connections; None is as fast as it goes.

    With `has_free_heads` the heads of HTTP messages take no time, for a line that is scaled down.
    """

    def __init__(self, up=None, down=None, has_free_heads=False):
        self._has_free_heads = has_free_heads
        self.rates = {"up": up, "down": down}
        self._free_at = {"up": 0.0, "down": 0.0}
        self._lock = threading.Lock()

    def piece_bytes(self, direction):
        rate = self.rates[direction]
        return max(2048, int(rate * BURST_SECONDS / 2)) if rate else 1 << 20

    def carry(self, direction, data):
        """Returns when these bytes have crossed."""
        if self._has_free_heads and data.startswith((b"GET ", b"PUT ", b"HEAD ", b"HTTP/")):
            data = data.partition(b"\r\n\r\n")[2]
        if data and (rate := self.rates[direction]):
            with self._lock:
                begins = max(self._free_at[direction], time.monotonic() - BURST_SECONDS)
                ends = self._free_at[direction] = begins + len(data) / rate
            threading.Event().wait(ends - time.monotonic())


class CountingRelay:
    """Forwards a free port of 127.0.0.1 to `target` over a line, and counts the bytes."""

    def __init__(self, target, line):
        self.scheme, _, address = target.partition("://")
        self._port = int(address.rpartition(":")[2])
        self._line = line
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets = [self._listener]
        self._lock = threading.Lock()
        self.counts = {"up": 0, "down": 0}
        self.url = f"{self.scheme}://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self):
        for each in self._sockets:
            with suppress(OSError), each:
                each.shutdown(socket.SHUT_RDWR)  # wakes the thread that waits on it

    def _accept(self):
        while True:
            try:
                near = self._listener.accept()[0]
            except OSError:
                return
            far = socket.create_connection(("127.0.0.1", self._port))
            self._sockets += [near, far]
            for ends in ((near, far, "up"), (far, near, "down")):
                ends[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self._pump, args=ends, daemon=True).start()

    def _pump(self, source, sink, direction):
        with suppress(OSError):
            while data := source.recv(self._line.piece_bytes(direction)):
                with self._lock:
                    self.counts[direction] += len(data)
                self._line.carry(direction, data)
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)


class Servers:
    """NATS and S3 for one run. The config `near` reaches them directly, `far` through `relays`.

    The stack stops everything.
    """

    def __init__(self, stack, run, nats_line, store_line):
        self._stack, self._name = stack, run["name"]
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.s3 = stack.enter_context(S3Server.start(self.folder / "s3"))
        self.nats = NatsServer.start(self.folder / "nats")
        stack.callback(self.nats.stop)
        direct = self.nats.url, self.s3.endpoint
        self.relays = [
            stack.enter_context(closing(CountingRelay(url, line)))
            for url, line in zip(direct, (nats_line, store_line), strict=True)
        ]
        for name, (nats, store) in (("near", direct), ("far", [each.url for each in self.relays])):
            here = {"nats": nats, "store_endpoint": store, "store": f"{self.s3.url}/runs"}
            (self.folder / name).mkdir()
            write_config(self.folder / name, {"run": run, "here": here})
        self.near, self.far = self.folder / "near/run.toml", self.folder / "far/run.toml"

    def start(self, module, *arguments, stdout=subprocess.DEVNULL, stderr=None):
        disk = {"XDG_CACHE_HOME": str(self.folder / "disk"), "OMP_NUM_THREADS": "1"}
        environment = os.environ | self.s3.environment() | disk
        command = [sys.executable, "-m", module, *map(str, arguments)]
        process = subprocess.Popen(command, env=environment, stdout=stdout, stderr=stderr)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def tape(self):
        return list(open_tape(f"{self.nats.url}/{self._name}"))
