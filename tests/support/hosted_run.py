"""The servers of `up --listen` on 127.0.0.1, without the run's other processes."""

from __future__ import annotations

import asyncio
import json
import resource
import socket
import ssl
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from decodiloco.config import Config
from decodiloco.gateway.access import AccessFolder
from decodiloco.launch import invitations
from decodiloco.launch.config import folder_store
from decodiloco.launch.embedded_server import is_reachable, start_server
from decodiloco.launch.folder import write_config
from streams.nats.connection import connect
from streams.nats.provision import provision
from streams.nats.server import NatsServer
from tests.support.progress import Progress

RUN = "hosted"


@dataclass
class HostedRun:
    folder: Path
    config: Config
    server: NatsServer
    address: str
    gateway: subprocess.Popen | None = None

    def restart_gateway(self, strains: dict | None = None) -> None:
        """`strains` are those of `tests.support.strained_gateway`."""
        self.kill_gateway()
        module = ["decodiloco.gateway"]
        if strains:
            module = ["tests.support.strained_gateway", json.dumps(strains)]
        command = [sys.executable, "-m", *module, str(self.folder), self.address]
        with (self.folder / "gateway.log").open("a") as log:
            self.gateway = subprocess.Popen(command, stderr=log, cwd=Path(__file__).parents[2])
        progress = Progress("the gateway listens")
        while not is_reachable(f"wss://{self.address}"):
            assert self.gateway.poll() is None, (self.folder / "gateway.log").read_text()
            progress.check(None)
            progress.pause(0.05)

    def kill_gateway(self) -> None:
        if self.gateway is not None:
            self.gateway.kill()
            self.gateway.wait()

    def invite(self, name: str, is_viewer: bool = False, profile: str | None = None) -> Path:
        path = self.folder.parent / f"{name}.invite"
        list(invitations.invite(self.folder, name, is_viewer, path, profile))
        return path

    def revoke(self, name: str) -> None:
        list(invitations.revoke(self.folder, name))


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def allow_descriptors(count: int) -> None:
    """Lets this process open so many more."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, count + 1024), hard))


@contextmanager
def silent_connections(
    address: str, count: int, tls: ssl.SSLContext | None = None, source: str = "127.0.0.1"
) -> Iterator[list[socket.socket]]:
    """They send nothing, or with `tls` only the handshake."""
    host, port = address.split(":")
    with ExitStack() as stack:
        connections = []
        for _ in range(count):
            plain = stack.enter_context(
                socket.create_connection((host, int(port)), 60, (source, 0))
            )
            plain.setsockopt(
                socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
            )  # frees its port
            connections.append(stack.enter_context(tls.wrap_socket(plain)) if tls else plain)
        yield connections


@contextmanager
def hosted_run(folder: Path, strains: dict | None = None, **here: str) -> Iterator[HostedRun]:
    """A run whose streams exist, and whose tape is empty."""
    (folder / "store").mkdir(parents=True)
    access, address = AccessFolder(folder), f"127.0.0.1:{free_port()}"
    access.create(RUN, ("home",), address)
    with ExitStack() as stack:
        server = start_server(folder, None)
        stack.callback(server.stop)
        own = {"nats": server.url, "nats_key": str(access.operator_key)}
        tables = {"run": {"name": RUN}, "here": {**own, "store": folder_store(folder), **here}}
        config = write_config(folder, tables)
        hosted = HostedRun(folder, config, server, address)
        stack.callback(hosted.kill_gateway)
        hosted.restart_gateway(strains)
        asyncio.run(_provision(config))
        yield hosted


async def _provision(config: Config) -> None:
    connection = await connect(config.here.nats_endpoint, "test")
    try:
        await provision(connection, RUN, ["home"])
    finally:
        await connection.close()
