"""Compares the tape with the store again whenever a syncer was paused or cut off.

It may have missed all events after a backup, and then finds its own last record in the old copy.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from decodiloco.archive.tape_check import check_tape
from decodiloco.backends import Backends
from decodiloco.config import TimesConfig
from decodiloco.config.times import own_heartbeat_seconds_max
from decodiloco.errors import StoreDenied, StoreUnreachable
from streams.errors import ServerUnreachable


class TapeWatch:
    """Create it after a check. `listened_seconds` is the time since the last gap in heartbeats."""

    def __init__(
        self, backends: Backends, times: TimesConfig, listened_seconds: Callable[[], float]
    ) -> None:
        self._backends = backends
        self._times = times
        self._listened_seconds = listened_seconds
        self._clock = asyncio.get_running_loop().time
        # The wait for the first heartbeat is no gap.
        self._checked_at = self._clock() + own_heartbeat_seconds_max(times)
        self._is_failing = False

    def delays_takeover(self) -> bool:
        """Whether a check is awaited. A failing store must not leave the run without a leader."""
        return self._is_due() and not self._is_failing

    async def run(self) -> None:
        """Checks after each gap, until cancelled. Raises as `check_tape` does."""
        while True:
            await asyncio.sleep(self._times.heartbeat_seconds)
            if self._is_due():
                await self._check()

    def _is_due(self) -> bool:
        return self._listened_seconds() < self._clock() - self._checked_at

    async def _check(self) -> None:
        began = self._clock()
        try:
            await check_tape(self._backends, may_read_archive=True)
        except ServerUnreachable:
            return  # nothing can be written either
        except (StoreUnreachable, StoreDenied) as error:
            if not self._is_failing:
                log = self._backends.host.logger("syncer")
                log.warning("cannot compare the tape with the store; retrying", error=str(error))
            self._is_failing = True
        else:
            self._checked_at, self._is_failing = began, False
