"""A cluster of three nats-servers on loopback; each can be killed and restarted."""

from __future__ import annotations

import asyncio
import json
import socket
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from streams.errors import PermissionDenied, TransientError
from streams.nats.connection import Connection, connect
from streams.nats.link import ApiError
from streams.nats.server import find_binary

READY_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 30.0
CONFIG = """
server_name: s{number}
listen: "127.0.0.1:{port}"
jetstream {{ store_dir: {store}, sync_interval: always }}
feature_flags {{ js_ack_fc_v2: false }}
cluster {{ name: test, listen: "127.0.0.1:{route}", routes: [{routes}] }}
{extra_config}
"""


class NatsCluster:
    """Servers s0, s1 and s2. Each keeps its ports and its data across restarts.

    Configuration and logs go to `folder`; data goes to `stores`, or to `folder` by default.
    """

    def __init__(self, folder: Path, extra_config: str = "", stores: Path | None = None) -> None:
        ports = free_ports(6)
        self.folder = folder
        self.ports, routes = ports[:3], ports[3:]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        listed = ", ".join(f'"nats://127.0.0.1:{route}"' for route in routes)
        for number in range(3):
            config = CONFIG.format(
                number=number,
                port=self.ports[number],
                store=json.dumps(str((stores or folder) / f"s{number}")),
                route=routes[number],
                routes=listed,
                extra_config=extra_config,
            )
            (folder / f"s{number}.conf").write_text(config)
            self.start(number)
        try:
            asyncio.run(self.ready())
        except BaseException:
            self.stop()
            raise

    def __enter__(self) -> NatsCluster:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    @property
    def url(self) -> str:
        return ",".join(f"nats://127.0.0.1:{port}" for port in self.ports)

    def start(self, number: int) -> None:
        with (self.folder / f"s{number}.log").open("ab") as log:
            command = [find_binary(), "-c", str(self.folder / f"s{number}.conf")]
            self.processes[number] = subprocess.Popen(command, stdout=log, stderr=log)

    def kill(self, number: int) -> None:
        self.processes[number].kill()
        self.processes[number].wait()

    def terminate(self, number: int) -> None:
        """Stops a server gracefully, so that it transfers leadership first."""
        self.processes[number].terminate()
        self.processes[number].wait(STOP_SECONDS_MAX)

    def stop(self) -> None:
        for number in self.processes:
            self.kill(number)

    def log(self, number: int) -> str:
        return (self.folder / f"s{number}.log").read_text(encoding="utf-8")

    async def ready(self) -> None:
        """Waits until the cluster has a leader; a new cluster needs some seconds to elect one."""
        deadline = time.monotonic() + READY_SECONDS_MAX
        while True:
            try:
                return await self._probe()
            except TransientError:
                assert time.monotonic() < deadline, self.log(0)[-2000:]

    async def _probe(self) -> None:
        try:
            connection = await connect(self.url, "nats_cluster")
        except PermissionDenied:  # the server is up; clients with a key wait for the leader
            return
        try:
            with suppress(ApiError):  # "stream not found" can only come from a leader
                await connection.link.idempotent_request("STREAM.INFO.none")
        finally:
            await connection.close()


async def leader_of(connection: Connection, stream: str) -> int:
    """The number of the server that leads a stream."""
    info = await connection.link.idempotent_request(f"STREAM.INFO.{stream}")
    return int(info["cluster"]["leader"].removeprefix("s"))


async def wait_until_replicated(connection: Connection, stream: str) -> None:
    """Waits until all three replicas of a stream are up to date."""
    async with asyncio.timeout(READY_SECONDS_MAX):
        while True:
            try:
                info = await connection.link.idempotent_request(f"STREAM.INFO.{stream}")
                replicas = info["cluster"].get("replicas", [])
                if len(replicas) == 2 and all(
                    r["current"] and not r.get("offline") for r in replicas
                ):
                    return
            except TransientError:
                pass
            await asyncio.sleep(0.05)


def free_ports(count: int) -> list[int]:
    sockets = [socket.socket() for _ in range(count)]
    for probe in sockets:
        probe.bind(("127.0.0.1", 0))
    ports = [probe.getsockname()[1] for probe in sockets]
    for probe in sockets:
        probe.close()
    return ports
