"""Restarts a whole cluster on an old copy of its log or on none, then recovers as an operator does.

Every process must refuse such a log. Neither recovery may lose an event.
"""

from __future__ import annotations

import asyncio
import shutil
from collections import Counter
from pathlib import Path

from decodiloco.connect.tape_check import last_position
from streams.nats.connection import connect
from streams.subjects import tape_stream
from tests.chaos.soak.cluster import EVALUATOR, RUN, WAIT_SECONDS_MAX, SoakCluster
from tests.chaos.soak.processes import ProcessExit
from tests.chaos.soak.settings import LEARNERS, SYNCERS

EVERYONE = (*SYNCERS, *LEARNERS, EVALUATOR)
REFUSALS = {"old": (1, "is an old copy"), "empty": (3, "has no tape, but")}


class LogFaults:
    def __init__(self, cluster: SoakCluster) -> None:
        self._cluster = cluster
        self._config = str(cluster.folder / "run.toml")
        self._counts: Counter[str] = Counter()

    async def restart_on(self, log: str) -> None:
        """Two cases take turns: the tape is replaced and then restored from an archive that is
        up to date; or all data of NATS is replaced, and then put back.
        """
        cluster = self._cluster
        self._counts[log] += 1
        restores = self._counts[log] % 2 == 1
        data = cluster.servers.nats_disk.folder / "jetstream"
        if restores:
            data = data / "$G" / "streams" / tape_stream(RUN)
        old, newest = cluster.folder / "nats-old", cluster.folder / "nats-newest"
        if log == "old":
            await self._take_backup(data, old)
        async with cluster.processes.down(EVERYONE), cluster.unwatched():
            if restores:
                await self._operate("archive", self._config, "--once")
            await self._exchange(data, keep_at=newest, replacement=old)
            await self._require_refusals(log)
            if restores:
                await self._operate("restore", "--config", self._config, "--replace")
            else:
                await self._exchange(data, keep_at=old, replacement=newest)
        shutil.rmtree(newest if restores else old)
        await self._wait_for_merges(1)

    async def _take_backup(self, data: Path, backup: Path) -> None:
        """Returns when a round that the backup does not have is merged."""
        servers = self._cluster.servers
        await asyncio.to_thread(servers.nats.stop)
        await asyncio.to_thread(shutil.copytree, data, backup)
        await asyncio.to_thread(servers.start_nats)
        await self._wait_for_merges(2 * self._cluster.config.run.fragments)

    async def _exchange(self, data: Path, keep_at: Path, replacement: Path) -> None:
        servers = self._cluster.servers
        await asyncio.to_thread(servers.nats.stop)
        await asyncio.to_thread(shutil.move, data, keep_at)
        if await asyncio.to_thread(replacement.exists):
            await asyncio.to_thread(shutil.move, replacement, data)
        await asyncio.to_thread(servers.start_nats)

    async def _require_refusals(self, log: str) -> None:
        processes, before = self._cluster.processes, await self._last_position()
        exits = await asyncio.gather(
            self._command("open", "--config", self._config, "--exist-ok"),
            *(
                processes.run_once(name, processes.slots[name].arguments, WAIT_SECONDS_MAX)
                for name in EVERYONE
            ),
        )
        code, text = REFUSALS[log]
        wrong = [each for each in exits if each.code != code or text not in each.last_error]
        assert not wrong, f"an {log} log was not refused: {wrong}"
        assert await self._last_position() == before, f"events were appended to an {log} log"
        self._cluster.refused_starts += len(exits)

    async def _operate(self, *arguments: str) -> None:
        ended = await self._command(*arguments)
        assert ended.code == 0, f"decodiloco {arguments[0]} failed: {ended}"

    async def _command(self, *arguments: str) -> ProcessExit:
        command = ("-m", "decodiloco.cli", *arguments)
        return await self._cluster.processes.run_once("operator", command, WAIT_SECONDS_MAX)

    async def _last_position(self) -> int:
        connection = await connect(self._cluster.servers.nats.url, "operator")
        try:
            return await last_position(connection.tape(RUN))
        finally:
            await connection.close()

    async def _wait_for_merges(self, count: int) -> None:
        cluster, watcher, end = self._cluster, self._cluster.watcher, await self._last_position()
        await cluster.wait_for("the end of the tape", lambda: watcher.position >= end)
        step = watcher.step + count
        await cluster.wait_for(f"merge {step}", lambda: watcher.step >= step)
