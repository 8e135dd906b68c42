"""Background threads: an event loop, and a pool for blocking calls.

All are daemons, so a call that hangs cannot keep the process from exiting.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Executor, Future
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, ParamSpec, Protocol, TypeVar

from decodiloco.config.times import NETWORK_STOP_SECONDS

P = ParamSpec("P")
T = TypeVar("T")


def wait_until_done(future: Future[Any], seconds: float | None) -> bool:
    """Blocks until a future has a result, has failed or is cancelled; False after `seconds`."""
    with suppress(CancelledError, TimeoutError):
        future.exception(seconds)
    return future.done()


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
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

    def call(self, coroutine: Coroutine[Any, Any, T], seconds: float | None = None) -> T:
        """Runs a coroutine on the loop and waits for its result, or raises TimeoutError."""
        future = self.start(coroutine)
        try:
            return future.result(seconds)
        except BaseException:
            future.cancel()
            raise

    def start(self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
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


class DaemonExecutor(Executor):
    """Unlike ThreadPoolExecutor, it does not delay the process's exit while a call hangs."""

    def __init__(self, count: int, name: str) -> None:
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._count = count
        self._is_over = False
        for number in range(count):
            threading.Thread(target=self._work, name=f"{name}-{number}", daemon=True).start()

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Queues a call for the next free thread."""
        future: Future[T] = Future()

        def call() -> None:
            if self._is_over:
                future.cancel()
            if not future.set_running_or_notify_cancel():
                return
            try:
                future.set_result(fn(*args, **kwargs))
            except BaseException as error:  # raised by `future.result()`
                future.set_exception(error)

        self._calls.put(call)
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Cancels queued calls. Never waits: each thread exits when its current call returns."""
        self._is_over = True
        for _ in range(self._count):
            self._calls.put(None)

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            call()
            del call  # an idle thread must not keep the tensors of its last call alive
