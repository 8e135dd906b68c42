"""Runs an event loop in a background thread, for callers that are not asynchronous.

The thread is a daemon, so a call that hangs cannot keep the process from exiting.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Protocol

from decodiloco.config.times import NETWORK_STOP_SECONDS


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, also on a thread that runs an event loop, as that of a notebook does."""
    thread = NetworkThread("decodiloco-call")
    try:
        return thread.call(coroutine)
    finally:
        thread.stop()


class BackgroundLoop(Protocol):
    """An event loop that runs beside the calling thread."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop: ...

    def stop(self) -> None: ...


class NetworkThread:
    """An event loop in a daemon thread. Stopped once, by `stop`."""

    def __init__(self, name: str) -> None:
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def call[T](self, coroutine: Coroutine[Any, Any, T], seconds: float | None = None) -> T:
        """Runs a coroutine on the loop and waits for its result, or raises TimeoutError."""
        future = self.start(coroutine)
        try:
            return future.result(seconds)
        except BaseException:
            future.cancel()
            raise

    def start[T](self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Schedules a coroutine on the loop."""
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def stop(self) -> None:
        """Cancels the remaining tasks and ends the thread."""
        if self._thread.is_alive():
            with suppress(RuntimeError):
                self.loop.call_soon_threadsafe(self.loop.stop)
            self._thread.join(NETWORK_STOP_SECONDS)

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_forever()
            tasks = asyncio.all_tasks(self.loop)
            for task in tasks:
                task.cancel()
            if tasks:
                self.loop.run_until_complete(asyncio.wait(tasks, timeout=NETWORK_STOP_SECONDS / 2))
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())
            self.loop.run_until_complete(self.loop.shutdown_default_executor())
        finally:
            self.loop.close()
