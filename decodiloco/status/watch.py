"""`decodiloco status`: read a run's tape, listen for heartbeats, and show the report."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, nullcontext
from dataclasses import dataclass

from decodiloco.commands.run_connection import RunAddress, RunConnection, connect_run, read_events
from decodiloco.config import TimesConfig
from decodiloco.config.times import STATUS_REFRESH_SECONDS, listen_seconds, silent_seconds
from decodiloco.status.report import StatusReport, format_report, status_report
from decodiloco.status.run_view import RunView, empty_view
from streams.heartbeats import Heartbeat


class HeartbeatMonitor:
    """The newest heartbeat of each process that still sends them."""

    def __init__(self, times: TimesConfig) -> None:
        self._silent_seconds = silent_seconds(times)
        self._heartbeats: dict[str, tuple[float, Heartbeat]] = {}

    async def listen(self, connection: RunConnection) -> None:
        """Listen until cancelled."""
        async with aclosing(connection.heartbeats.listen()) as heartbeats:
            async for each in heartbeats:
                self._heartbeats[f"{each.role}/{each.sender}"] = (time.monotonic(), each)

    def recent(self) -> dict[str, Heartbeat]:
        """The heartbeats that are recent enough, by `role/id`."""
        now = time.monotonic()
        return {
            key: heartbeat
            for key, (heard_seconds, heartbeat) in sorted(self._heartbeats.items())
            if now - heard_seconds <= self._silent_seconds
        }


@dataclass(frozen=True, slots=True)
class _StatusReader:
    connection: RunConnection
    view: RunView
    monitor: HeartbeatMonitor

    async def read(self) -> StatusReport:
        tape = self.connection.tape
        async for envelope in read_events(tape, await tape.last(), self.view.state.position):
            self.view.apply(envelope)
        return status_report(self.view, self.monitor.recent(), time.time())


@asynccontextmanager
async def _connect(address: RunAddress) -> AsyncIterator[_StatusReader]:
    async with connect_run(address, "status") as connection:
        times = connection.opening.run.times
        monitor = HeartbeatMonitor(times)
        listening = asyncio.create_task(monitor.listen(connection))
        try:
            await asyncio.sleep(listen_seconds(times))
            yield _StatusReader(connection, empty_view(connection.opening), monitor)
        finally:
            listening.cancel()


async def read_status(address: RunAddress) -> StatusReport:
    """The status of a run now."""
    async with _connect(address) as reader:
        return await reader.read()


async def watch_status(address: RunAddress, as_json: bool) -> None:
    """Show the status every second until the run is closed and its learners have left.

    `as_json` prints one object a line.
    """
    from rich.console import Console  # only needed here
    from rich.live import Live
    from rich.text import Text

    console = Console()
    is_screen = console.is_terminal and not console.is_dumb_terminal and not as_json
    async with _connect(address) as reader:
        with Live(console=console, auto_refresh=False) if is_screen else nullcontext() as live:
            while True:
                report = await reader.read()
                text = json.dumps(report) if as_json else "\n".join(format_report(report))
                if live is None:
                    print(text, flush=True)
                else:
                    live.update(Text(text), refresh=True)
                state = reader.view.state
                if state.closed is not None and not state.live_learners:
                    return
                await asyncio.sleep(STATUS_REFRESH_SECONDS)
