"""Lets the tasks of one event loop wait for a condition on shared state."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class ChangeNotifier:
    """Checks the conditions once per turn of the loop; wakes only tasks whose condition holds."""

    def __init__(self) -> None:
        self._waiters: dict[asyncio.Future[None], Callable[[], bool]] = {}
        self._is_check_due = False

    def notify(self) -> None:
        """The state may have changed. Call it on the event loop's thread."""
        if self._waiters and not self._is_check_due:
            self._is_check_due = True
            next(iter(self._waiters)).get_loop().call_soon(self._check)

    async def wait(self, until: Callable[[], bool], seconds: float | None = None) -> bool:
        """Waits until a condition holds, or at most `seconds`; returns whether it holds."""
        loop = asyncio.get_running_loop()
        deadline = None if seconds is None else loop.time() + seconds
        while not until():
            if deadline is not None and loop.time() >= deadline:
                return False
            woken = loop.create_future()
            timer = None if deadline is None else loop.call_at(deadline, _wake, woken)
            self._waiters[woken] = until
            try:
                await woken
            finally:
                del self._waiters[woken]
                if timer is not None:
                    timer.cancel()
        return True

    def _check(self) -> None:
        self._is_check_due = False
        for woken, until in self._waiters.items():
            try:
                if not woken.done() and until():
                    woken.set_result(None)
            except Exception as error:  # raised in the task that waits
                woken.set_exception(error)


def _wake(woken: asyncio.Future[None]) -> None:
    if not woken.done():
        woken.set_result(None)
