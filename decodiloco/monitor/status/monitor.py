"""Collects the heartbeats of a run for `status` and the exporter."""

from __future__ import annotations

import time
from contextlib import aclosing

from decodiloco.config import TimesConfig
from decodiloco.config.times import silent_seconds
from streams.heartbeats import Heartbeat, Heartbeats


class HeartbeatMonitor:
    """The newest heartbeat of each process that still sends them."""

    def __init__(self, times: TimesConfig) -> None:
        self.times = times
        self._began_seconds = time.monotonic()
        self._heartbeats: dict[str, tuple[float, Heartbeat]] = {}

    async def listen(self, source: Heartbeats) -> None:
        """Listen until cancelled."""
        self._began_seconds = time.monotonic()
        async with aclosing(source.listen()) as heartbeats:
            async for each in heartbeats:
                self._heartbeats[f"{each.role}/{each.sender}"] = (time.monotonic(), each)

    def listened_seconds(self) -> float:
        return time.monotonic() - self._began_seconds

    def recent(self) -> dict[str, Heartbeat]:
        """The heartbeats that are recent enough, by `role/id`."""
        since_seconds = time.monotonic() - silent_seconds(self.times)
        return {
            key: heartbeat
            for key, (heard_seconds, heartbeat) in sorted(self._heartbeats.items())
            if heard_seconds >= since_seconds
        }
