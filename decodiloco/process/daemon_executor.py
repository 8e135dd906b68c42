"""A pool of threads for blocking calls that may hang, and a wait for them with a time limit."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import CancelledError, Executor, Future
from contextlib import suppress
from queue import SimpleQueue
from typing import Any


def wait_until_done(future: Future[Any], seconds: float | None) -> bool:
    """Blocks until a future has a result, has failed or is cancelled; False after `seconds`."""
    with suppress(CancelledError, TimeoutError):
        future.exception(seconds)
    return future.done()


class DaemonExecutor(Executor):
    """Unlike ThreadPoolExecutor, it does not delay the process's exit while a call hangs."""

    def __init__(self, count: int, name: str) -> None:
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._count = count
        self._is_over = False
        for number in range(count):
            threading.Thread(target=self._work, name=f"{name}-{number}", daemon=True).start()

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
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
