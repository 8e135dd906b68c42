"""Records and messages that NATS acknowledged survive a simulated power cut.

Our server config syncs before each acknowledgement. Without that setting, data is lost.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from streams.errors import StreamMissing
from streams.nats import server as nats_server
from streams.nats.connection import connect
from streams.nats.provision import provision
from streams.nats.server import NatsServer
from tests.chaos.power import CutDisk
from tests.contract.write_load import WriteLoad, nothing_is_lost, write_load
from tests.support.nats_cluster import NatsCluster

SYNC = "sync_interval: always"

pytestmark = pytest.mark.long


class SingleServer:
    """One NATS server with our config."""

    replicas = 1

    def __init__(self, disk: CutDisk) -> None:
        self._folder = disk.mount_point / "nats"
        self.start()

    @property
    def pids(self) -> Sequence[int]:
        return [self._server.pid]

    def kill(self) -> None:
        self._server.kill()

    def start(self) -> None:
        self._server = NatsServer.start(self._folder)
        self.url = self._server.url  # its port may have been lost, too


class ThreeServers:
    """A cluster of three, all on the disk that loses its power."""

    replicas = 3

    def __init__(self, disk: CutDisk) -> None:
        self._cluster = NatsCluster(disk.mount_point.parent, stores=disk.mount_point)
        self.url = self._cluster.url

    @property
    def pids(self) -> Sequence[int]:
        return [process.pid for process in self._cluster.processes.values()]

    def kill(self) -> None:
        self._cluster.stop()

    def start(self) -> None:
        for number in range(3):
            self._cluster.start(number)
        asyncio.run(self._cluster.ready())


@pytest.mark.parametrize("kind", [SingleServer, ThreeServers])
def test_a_power_cut_loses_nothing_that_was_acknowledged(tmp_path, kind, full_size):
    for number in range(10 if full_size else 2):
        with after_power_cut(tmp_path / str(number), kind, number) as (servers, seen):
            asyncio.run(nothing_is_lost(servers.url, seen))


def test_a_power_cut_loses_what_was_not_synced(tmp_path, monkeypatch):
    assert SYNC in nats_server._CONFIG
    monkeypatch.setattr(nats_server, "_CONFIG", nats_server._CONFIG.replace(SYNC, ""))
    with after_power_cut(tmp_path / "unsynced", SingleServer, 0) as (servers, seen):
        with pytest.raises((AssertionError, StreamMissing)) as lost:
            asyncio.run(nothing_is_lost(servers.url, seen))
        print(f"without {SYNC}: {lost.value}")


@contextmanager
def after_power_cut(
    folder: Path, kind: type[SingleServer] | type[ThreeServers], seed: int
) -> Iterator[tuple[SingleServer | ThreeServers, WriteLoad]]:
    """Yields servers restarted after a power cut, and the clients that wrote before it."""
    with CutDisk(folder) as disk:
        servers = kind(disk)
        try:
            seen = asyncio.run(_write_until_the_cut(servers, disk, random.Random(seed)))
            servers.kill()
            disk.restore_power()
            servers.start()
            events, messages = len(seen.writer.acknowledged), len(seen.speaker.acknowledged)
            print(
                f"cut {seed} of {kind.__name__}: {events} events, {messages} messages acknowledged"
            )
            yield servers, seen
        finally:
            servers.kill()


async def _write_until_the_cut(
    servers: SingleServer | ThreeServers, disk: CutDisk, rng: random.Random
) -> WriteLoad:
    run = "cut"
    connection = await connect(servers.url, "test")
    await provision(connection, run, ["home"], servers.replicas)
    async with write_load(connection, run, rng.choice((1, 20, 150))) as seen:
        await seen.wait_for_progress(rng.randint(5, 120))
        for pid in servers.pids:  # pause all writers, so that the copy is consistent
            os.kill(pid, signal.SIGSTOP)
        await seen.wait_until(lambda: all(_stopped(pid) for pid in servers.pids))
        disk.cut()
    await connection.close()
    return seen


def _stopped(pid: int) -> bool:
    return bool(psutil.Process(pid).status() == psutil.STATUS_STOPPED)
