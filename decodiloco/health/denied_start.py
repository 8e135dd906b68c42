"""Lets a process start while the store denies access for some seconds."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from decodiloco.config.times import START_DENIED_RETRY_SECONDS, START_DENIED_SECONDS_MAX
from decodiloco.errors import StoreDenied
from decodiloco.health.waits import DenialLimit

T = TypeVar("T")


async def retry_denied(call: Callable[[], Awaitable[T]], log: Any) -> T:
    """Logs the first denial at once, since the key may simply be wrong, and gives up soon."""
    limit = DenialLimit(asyncio.get_running_loop().time, START_DENIED_SECONDS_MAX)
    is_logged = False
    while True:
        try:
            return await call()
        except StoreDenied as error:
            limit.check(error)
            if not is_logged:
                log.warning("waits for the store", reason=str(error))
            is_logged = True
        await asyncio.sleep(START_DENIED_RETRY_SECONDS)
