"""Repeats calls while the store denies access or the NATS server is away, for a limited time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Any

from decodiloco.config.times import OPEN_POLL_SECONDS
from decodiloco.errors import StoreDenied
from decodiloco.process.host import REAL_HOST, Host
from streams.errors import ServerUnreachable

START_DENIED_SECONDS_MAX = 30.0  # for a store that denies access at the start; then: exit code 3
START_DENIED_RETRY_SECONDS = 1.0  # for that store, between requests; then: another request


class DenialLimit:
    """Ends the wait for a store that keeps denying access.

    Clocks are corrected, keys rotate and policies propagate within minutes. Beyond that, only a
    restart helps: it reads a new environment, and lets a standby with a valid key lead.
    """

    def __init__(self, clock: Callable[[], float], seconds_max: float) -> None:
        self._clock = clock
        self._seconds_max = seconds_max
        self._since_seconds: float | None = None

    def check(self, error: Exception) -> None:
        """Raises StoreDenied if every attempt for `seconds_max` was denied, including this one."""
        if not isinstance(error, StoreDenied):
            self.reset()
        elif self._since_seconds is None:
            self._since_seconds = self._clock()
        elif self._clock() - self._since_seconds > self._seconds_max:
            raise StoreDenied(f"{error} (gave up after {self._seconds_max:.0f} s)") from error

    def reset(self) -> None:
        """Records an attempt that was not denied."""
        self._since_seconds = None


class _StartDenials:
    """Logs the first denial at once, since the key may simply be wrong, and gives up soon."""

    def __init__(self, clock: Callable[[], float], log: Any) -> None:
        self._limit = DenialLimit(clock, START_DENIED_SECONDS_MAX)
        self._log = log
        self._is_logged = False

    def record(self, error: StoreDenied) -> None:
        """Raises StoreDenied once the denials have lasted too long."""
        self._limit.check(error)
        if not self._is_logged:
            self._log.warning("waits for the store", reason=str(error))
        self._is_logged = True


async def retry_denied[T](call: Callable[[], Awaitable[T]], log: Any) -> T:
    """Repeats a call of a starting process while the store denies access, for a short time."""
    denials = _StartDenials(asyncio.get_running_loop().time, log)
    while True:
        try:
            return await call()
        except StoreDenied as error:
            denials.record(error)  # raises when the time is up
        await asyncio.sleep(START_DENIED_RETRY_SECONDS)


def retry_denied_blocking[T](call: Callable[[], T], log: Any, host: Host = REAL_HOST) -> T:
    """Repeats a blocking call while the store denies access, for a short time, as at a start."""
    denials = _StartDenials(host.monotonic, log)
    while True:
        try:
            return call()
        except StoreDenied as error:
            denials.record(error)  # raises when the time is up
        host.wait(Future(), START_DENIED_RETRY_SECONDS)  # sleeps: this future never completes


async def retry_unreachable[T](call: Callable[[], Awaitable[T]], log: Any, seconds_max: float) -> T:
    """Repeats a call while a NATS server that has answered before is away."""
    clock = asyncio.get_running_loop().time
    since_seconds: float | None = None
    while True:
        try:
            return await call()
        except ServerUnreachable as error:
            if since_seconds is None:
                since_seconds = clock()
                log.warning("waits for the tape", reason=str(error))
            if clock() - since_seconds >= seconds_max:
                raise
        await asyncio.sleep(OPEN_POLL_SECONDS)
