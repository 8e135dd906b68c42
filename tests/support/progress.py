"""Deadlines that follow progress: on a busy machine a test takes longer, and still passes."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable

STALL_SECONDS_MAX = 300.0  # on a crowded machine a container can take 100 s to import torch
POLL_SECONDS = 0.2


class Progress:
    """Fails once the mark that it is shown has not changed for `seconds`."""

    def __init__(self, what: str, seconds: float = STALL_SECONDS_MAX) -> None:
        self._what = what
        self._seconds = seconds
        self._mark: object = None
        self._changed = time.monotonic()

    def check(self, mark: object, detail: object = "") -> None:
        if mark != self._mark:
            self._mark, self._changed = mark, time.monotonic()
        assert time.monotonic() - self._changed < self._seconds, (
            f"waiting until {self._what}: at {mark!r} for {self._seconds:.0f} s\n{detail}"
        )

    def pause(self, seconds: float = POLL_SECONDS) -> None:
        threading.Event().wait(seconds)


async def until_none_remain(remaining: Callable[[], int], what: str) -> None:
    """Waits until a count reaches zero, for as long as it keeps changing."""
    progress = Progress(what)
    while (count := remaining()) > 0:
        progress.check(count)
        await asyncio.sleep(POLL_SECONDS)
