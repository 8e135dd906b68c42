"""Threads in virtual time. Each is a greenlet that runs until it blocks.

So blocking code (a training loop, a merge, an upload) runs unchanged and in a reproducible order.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from functools import partial
from typing import Any, ParamSpec, TypeVar

from greenlet import getcurrent, greenlet

from replay.world.loop import VirtualLoop

P = ParamSpec("P")
T = TypeVar("T")


class VirtualThreads:
    """The threads of one process. Once it is dead, whatever blocks raises CancelledError."""

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop
        self._threads: list[greenlet] = []
        self._idle: list[greenlet] = []  # reused, as creating one takes a system call

    def start(self, function: Callable[[], None]) -> None:
        self._loop.call_soon(self._dispatch, function)

    def waker(self) -> Callable[[object], None]:
        """A callback that lets the calling thread's next `block` return its argument."""
        return partial(self._resume, getcurrent())

    def block(self) -> Any:
        if self._loop.is_dead:
            raise CancelledError
        scheduler = getcurrent().parent
        assert scheduler is not None, "a blocking call on the event loop"
        return scheduler.switch()

    def sleep(self, seconds: float) -> None:
        """Blocks the calling thread."""
        self._loop.call_later(seconds, self._resume, getcurrent())
        self.block()

    def wait(self, future: Future[Any], seconds: float | None) -> bool:
        """Blocks the calling thread until the future is done, or so long; whether it is done."""
        waiting = [getcurrent()]

        def wake_once() -> None:
            if waiting:
                self._resume(waiting.pop())

        future.add_done_callback(lambda _: self._loop.call_soon(wake_once))
        if seconds is not None:
            self._loop.call_later(seconds, wake_once)
        self.block()
        return future.done()

    def unwind(self) -> None:
        """Ends the threads of a dead process, to free their memory."""
        while self._threads:
            self._threads.pop().throw(CancelledError)

    def _dispatch(self, function: Callable[[], None]) -> None:
        if self._loop.is_dead:
            return
        if not self._idle:
            self._idle.append(greenlet(self._run))
            self._threads += self._idle
        self._idle.pop().switch(function)

    def _run(self, function: Callable[[], None]) -> None:
        try:
            with suppress(CancelledError):
                while True:
                    function()
                    self._idle.append(getcurrent())
                    function = self.block()
        finally:
            self._threads = [thread for thread in self._threads if thread is not getcurrent()]

    def _resume(self, thread: greenlet, value: object = None) -> None:
        if not self._loop.is_dead:
            thread.switch(value)


class VirtualExecutor(Executor):
    """Runs `count` calls at once. `compute` spends the virtual time that each one takes."""

    def __init__(self, threads: VirtualThreads, count: int, compute: Callable[[], None]) -> None:
        self._threads = threads
        self._free = count
        self._compute = compute
        self._queue: deque[tuple[Future[Any], Callable[[], Any]]] = deque()

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        self._queue.append((future, partial(fn, *args, **kwargs)))
        if self._free:
            self._free -= 1
            self._threads.start(self._drain)
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Cancels queued calls; running ones continue, as in a real thread."""
        while self._queue:
            self._queue.popleft()[0].cancel()

    def _drain(self) -> None:
        while self._queue:
            future, call = self._queue.popleft()
            if future.set_running_or_notify_cancel():
                try:
                    self._compute()
                    future.set_result(call())
                except (Exception, CancelledError) as error:
                    future.set_exception(error)
        self._free += 1
