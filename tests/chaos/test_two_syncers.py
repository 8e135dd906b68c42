"""Pauses the leading syncer with SIGSTOP until the standby takes over, repeatedly.

The tape must not fork, nothing may be merged twice, and the old leader must step down.
"""

from __future__ import annotations

import asyncio
import json
import signal
import time
from collections.abc import Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest

from decodiloco.config import Config
from decodiloco.connect.backends import Backends, open_backends
from decodiloco.launch.folder import write_config
from decodiloco.protocol.machine import fold, initial_state
from streams.events import FragmentMerged, RunClosing, SyncerTookOver
from streams.nats.connection import connect
from streams.nats.provision import provision
from streams.nats.server import NatsServer
from tests.support.forked import ForkedProcess
from tests.support.scripted_run import ScriptedRun, config_of, open_scripted_run

pytestmark = pytest.mark.long

TAKEOVER_SECONDS = 1.0


@pytest.fixture
def server(tmp_path: Path) -> Iterator[NatsServer]:
    server = NatsServer.start(tmp_path / "nats")
    yield server
    server.stop()


class TwoSyncers:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: dict[str, ForkedProcess] = {}

    def start(self, name: str) -> None:
        arguments = ("syncer", "--config", self.folder / "run.toml", "--id", name)
        log = self.folder / f"{name}.log"
        self.processes[name] = ForkedProcess("decodiloco.cli", *arguments, stdout=log)

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(encoding="utf-8")

    def stop(self) -> None:
        for process in self.processes.values():
            process.send_signal(signal.SIGCONT)
            process.terminate()
            process.wait(30)


def settings(folder: Path, server: NatsServer) -> Config:
    times = {
        "heartbeat_seconds": 0.2,
        "takeover_seconds": TAKEOVER_SECONDS,
        "lost_seconds": 60.0,
        "orphan_seconds_max": 600.0,
    }
    here = {"store": f"file://{folder}/store", "nats": server.url}
    config = config_of("duel", here, times=times, end={})
    tables = {"run": config.run.model_dump(mode="json", exclude_none=True), "here": here}
    return write_config(folder, tables)


async def unless_failed[T](learners: asyncio.Task[None], waited: Coroutine[Any, Any, T]) -> T:
    """Awaits a result, but fails early if the scripted learners fail."""
    task = asyncio.ensure_future(waited)
    await asyncio.wait({learners, task}, timeout=60, return_when=asyncio.FIRST_COMPLETED)
    if learners.done():
        learners.result()
    assert task.done(), "timed out"
    return task.result()


async def leader(backends: Backends, after: int) -> tuple[str, int]:
    """The next syncer that takes over after a position."""
    async for envelope in backends.tape.follow(after):
        if isinstance(envelope.event, SyncerTookOver):
            return envelope.event.syncer, envelope.position
    raise AssertionError


async def next_merge(backends: Backends, after: int) -> tuple[str, int]:
    """The writer and position of the next merge after a position."""
    async for envelope in backends.tape.follow(after):
        if isinstance(envelope.event, FragmentMerged):
            return envelope.writer, envelope.position
    raise AssertionError


async def pause_leaders(
    config: Config, syncers: TwoSyncers, seconds: float
) -> tuple[ScriptedRun, int]:
    """Keeps pausing the leader for `seconds`. Returns the run and the number of takeovers."""
    connection = await connect(config.here.nats, "test")
    await provision(connection, config.run.name, config.run.regions)
    await connection.close()
    backends = await open_backends(config, "test")
    run = await open_scripted_run(config, backends)
    learners = asyncio.create_task(run.learners())
    for name in ("one", "two"):
        syncers.start(name)
    name, position = await unless_failed(learners, leader(backends, 0))
    deadline = time.monotonic() + seconds
    changes = 0
    while time.monotonic() < deadline:
        name, position = await unless_failed(learners, next_merge(backends, position))
        syncers.processes[name].send_signal(signal.SIGSTOP)
        paused, (name, position) = name, await unless_failed(learners, leader(backends, position))
        assert name != paused
        changes += 1
        name, position = await unless_failed(learners, next_merge(backends, position))
        syncers.processes[paused].send_signal(signal.SIGCONT)
    message = RunClosing(speaker="operator", life=1, said=1, reason="asked")
    await backends.inboxes["home"].send(message)
    await asyncio.wait_for(learners, 60)
    for process in syncers.processes.values():
        assert await asyncio.to_thread(process.wait, 60) == 0
    return run, changes


async def check(run: ScriptedRun, syncers: TwoSyncers, changes: int) -> None:
    state, merges, fences = initial_state(run.opening), [], []
    while records := await run.backends.tape.read(state.position):
        for envelope in records:
            state = fold(state, envelope)
            if isinstance(envelope.event, FragmentMerged):
                merges.append((envelope.event.fragment, envelope.event.version))
            if isinstance(envelope.event, SyncerTookOver):
                fences.append(envelope.event.fence)
    assert len(set(merges)) == len(merges) == state.step > changes
    assert fences == list(range(1, len(fences) + 1)) and len(fences) > changes
    assert state.closed is not None
    logs = syncers.log("one") + syncers.log("two")
    lines = [json.loads(line) for line in logs.splitlines() if line.startswith("{")]
    stood_down = [line for line in lines if "standing down" in line["event"]]
    assert len(stood_down) >= changes - 1
    assert all(line["fence"] > line["my_fence"] for line in stood_down)
    assert "Traceback" not in logs
    await run.backends.close()


def play(folder: Path, server: NatsServer, seconds: float) -> None:
    config = settings(folder, server)
    syncers = TwoSyncers(folder)

    async def both() -> None:
        run, changes = await pause_leaders(config, syncers, seconds)
        await check(run, syncers, changes)

    try:
        asyncio.run(both())
    finally:
        syncers.stop()


def test_a_paused_leader_is_replaced_and_steps_down(tmp_path, server):
    play(tmp_path, server, seconds=2.0)


def test_repeated_pauses_do_not_fork_the_tape(tmp_path, server, full_size):
    play(tmp_path, server, seconds=120.0 if full_size else 15.0)
