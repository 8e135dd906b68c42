"""The servers of `up --listen` on 127.0.0.1, without the run's other processes."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from decodiloco.config import Config
from decodiloco.gateway.access import AccessFolder
from decodiloco.local import invitations
from decodiloco.local.local_config import folder_store
from decodiloco.local.run_folder import is_reachable, start_server, write_config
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

    def invite(self, name: str, is_viewer: bool = False, profile: str | None = None) -> Path:
        path = self.folder.parent / f"{name}.invite"
        list(invitations.invite(self.folder, name, is_viewer, path, profile))
        return path

    def revoke(self, name: str) -> None:
        list(invitations.revoke(self.folder, name))


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


@contextmanager
def hosted_run(folder: Path, **here: str) -> Iterator[HostedRun]:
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
        log = stack.enter_context((folder / "gateway.log").open("w"))
        command = [sys.executable, "-m", "decodiloco.gateway", str(folder), address]
        gateway = stack.enter_context(subprocess.Popen(command, stderr=log))
        stack.callback(gateway.kill)
        asyncio.run(_provision(config))
        progress = Progress("the gateway listens")
        while not is_reachable(f"wss://{address}"):
            assert gateway.poll() is None, (folder / "gateway.log").read_text()
            progress.check(None)
            progress.pause(0.05)
        yield HostedRun(folder, config, server, address)


async def _provision(config: Config) -> None:
    connection = await connect(config.here.nats_endpoint, "test")
    try:
        await provision(connection, RUN, ["home"])
    finally:
        await connection.close()
