"""Starts and stops the cluster of a soak: servers, proxies, processes and a watcher.

Each process reaches NATS through its own proxy, so that its connection can fail separately. All
share one proxy to the store.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import nats
from nats.aio.client import Client

from decodiloco.config import Config
from decodiloco.launch.folder import write_config
from decodiloco.open_run import open_run
from decodiloco.training.gpt import build_gpt
from streams.nats.connection import Connection, connect
from tests.chaos.soak.network_faults import SlowLine
from tests.chaos.soak.processes import SoakProcesses
from tests.chaos.soak.servers import SoakServers
from tests.chaos.soak.settings import LEARNERS, PACE_SECONDS, ROGUE, SYNCERS, tables
from tests.chaos.soak.watcher import SoakWatcher
from tests.contract.proxy import Proxy, let_through, no_fault

RUN = "soak"
EVALUATOR = "evaluator"
PREFIX = "soak"
WAIT_SECONDS_MAX = 480.0  # the longest fault, and a start of all processes on a busy machine


class SoakCluster:
    def __init__(self, folder: Path, servers: SoakServers, proxy: Proxy, config: Config) -> None:
        self.folder = folder
        self.servers = servers
        self.proxy = proxy
        self.config = config
        self.processes = SoakProcesses(folder / "logs")
        self.lines: dict[str, SlowLine] = {}
        self.failed = True  # until the checks have passed
        self.refused_starts = 0  # on an old or empty log
        self.blown_up: list[tuple[str, float]] = []  # a learner, and when
        self.damaged_deltas: dict[str, bytes] = {}
        self.tasks = asyncio.TaskGroup()
        self._watching: list[asyncio.Task[None]] = []
        self.connection: Connection
        self.watcher: SoakWatcher

    def start_learner(self, id_: str, slot: str = "", poison: str = "") -> None:
        """Starts a learner. One that has an explicit slot or poison is not restarted."""
        own = bool(slot) or bool(poison)
        slot = slot or id_
        arguments = [*self._process("learner", id_, slot), "--pace", str(PACE_SECONDS)]
        if poison:
            arguments += ["--poison", poison]
        self.processes.start(slot, arguments, restart=not own)

    def start_syncer(self, id_: str, slot: str = "") -> None:
        """Starts a syncer. With `slot`, it is a duplicate of that id and is not restarted."""
        self.processes.start(
            slot or id_, self._process("syncer", id_, slot or id_), restart=not slot
        )

    def start_evaluator(self) -> None:
        arguments = ["-m", "decodiloco.cli", "evaluator", "--config", str(self.folder / "run.toml")]
        self.processes.start(
            EVALUATOR, [*arguments, "--set", f"here.nats={self._url_for(EVALUATOR)}"]
        )

    async def wait_for(self, what: str, condition: Callable[[], bool]) -> None:
        is_met = await self.watcher.until(condition, WAIT_SECONDS_MAX)
        assert is_met, f"waited {WAIT_SECONDS_MAX:.0f} s for {what}"

    def growth_of(self, name: str) -> Callable[[], bool]:
        """A condition: this file has grown since this call."""
        path = self.folder / name

        def size() -> int:
            return path.stat().st_size if path.exists() else 0

        before = size()
        return lambda: size() > before

    def start_watching(self) -> None:
        readers = self.watcher.follow(), self.watcher.listen()
        self._watching = [self.tasks.create_task(reader) for reader in readers]

    async def stop_watching(self) -> None:
        for task in self._watching:
            task.cancel()
        await asyncio.wait(self._watching)

    @asynccontextmanager
    async def unwatched(self) -> AsyncIterator[None]:
        """Suspends the watcher, which would fail on a tape that has lost events."""
        await self.stop_watching()
        yield
        self.start_watching()

    def leader(self) -> str:
        """The leading syncer according to the tape."""
        return self.watcher.leader if self.watcher.leader in SYNCERS else SYNCERS[0]

    def standby(self) -> str:
        return next(name for name in SYNCERS if name != self.leader())

    @asynccontextmanager
    async def raw_client(self) -> AsyncIterator[Client]:
        """A plain NATS client, which publishes without our deduplication ids."""
        client = await nats.connect(self.servers.nats.url, connect_timeout=5)
        try:
            yield client
        finally:
            await client.close()

    async def heal(self) -> None:
        """Reverts every fault."""
        servers = self.servers
        for disk in (servers.nats_disk, servers.store_disk):
            if not disk.why_not:
                await asyncio.to_thread(disk.empty)
        for line in self.lines.values():
            line.drops_replies = line.down = False
            line.delay_seconds = 0.0
        self.heal_store()
        for name in self.processes.slots:
            self.processes.resume(name)
            self.processes.release(name)
        await asyncio.to_thread(servers.start_nats)

    def heal_store(self) -> None:
        self.proxy.fault, self.proxy.refusal = no_fault, let_through

    def _process(self, module: str, id_: str, slot: str) -> list[str]:
        return [
            *("-m", f"tests.chaos.soak.{module}", "--config", str(self.folder / "run.toml")),
            *("--id", id_, "--slot", slot, "--set", f"here.nats={self._url_for(slot)}"),
        ]

    def _url_for(self, slot: str) -> str:
        line = self.lines.get(slot)
        return line.url if line is not None else self.servers.nats.url


@asynccontextmanager
async def soak_cluster(folder: Path) -> AsyncIterator[SoakCluster]:
    """Opens a run in this folder and starts all its processes.

    The servers' data is kept in the folder unless the caller clears `failed`.
    """
    servers = await asyncio.to_thread(SoakServers, folder)
    cluster: SoakCluster | None = None
    try:
        async with AsyncExitStack() as stack:
            proxy = stack.enter_context(Proxy(servers.store.endpoint))
            cluster = SoakCluster(folder, servers, proxy, _configured(folder, servers, proxy))
            stack.push_async_callback(cluster.processes.stop)
            for slot in (*LEARNERS, *SYNCERS, ROGUE, EVALUATOR):
                line = SlowLine(servers.nats_port)
                await stack.enter_async_context(line.open())
                cluster.lines[slot] = line
            os.environ.update(servers.store.environment())  # credentials of this S3 server
            await asyncio.to_thread(open_run, cluster.config, build_gpt(cluster.config.run.model))
            cluster.connection = await connect(servers.nats.url, "watcher")
            stack.push_async_callback(cluster.connection.close)
            cluster.watcher = SoakWatcher(cluster.connection, RUN)
            for name in SYNCERS:
                cluster.start_syncer(name)
            for name in LEARNERS:
                cluster.start_learner(name)
            cluster.start_evaluator()
            async with cluster.tasks:
                cluster.start_watching()
                yield cluster
                await cluster.stop_watching()
    finally:
        await asyncio.to_thread(servers.stop, cluster is None or cluster.failed)


def _configured(folder: Path, servers: SoakServers, proxy: Proxy) -> Config:
    """The run.toml of this soak. Its store is reached through the proxy only."""
    here = {
        "nats": servers.nats.url,
        "store": f"{servers.store.url}/{PREFIX}",
        "store_endpoint": proxy.endpoint,
    }
    return write_config(folder, {"run": tables(RUN), "here": here})
