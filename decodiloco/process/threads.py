"""Background threads: an event loop, and a pool for blocking calls.

All are daemons, so a call that hangs cannot keep the process from exiting.

`SharedWork` runs a list of tasks on several threads, of which the caller is one.

`ChangeNotifier` lets the tasks of one event loop wait for a condition on shared state.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import CancelledError, Executor, Future
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, Generic, ParamSpec, Protocol, TypeVar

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


class SharedWork(Generic[T]):
    """Tasks start in their order. After one has failed, those not started fail with its error.

    With one thread, a task runs only when its result, or a later one, is asked for.
    """

    def __init__(self, tasks: Sequence[Callable[[], T]], threads: int) -> None:
        self._futures: list[Future[T]] = [Future() for _ in tasks]
        self._waiting = deque(zip(tasks, self._futures, strict=True))
        self._error: BaseException | None = None
        for _ in range(min(threads, len(tasks)) - 1):
            threading.Thread(target=self._run_all, name="decodiloco-coding", daemon=True).start()

    def result(self, index: int) -> T:
        """Runs other tasks while this one is not done."""
        while not self._futures[index].done() and self._run_next():
            pass
        return self._futures[index].result()

    def results(self) -> list[T]:
        return [self.result(index) for index in range(len(self._futures))]

    def _run_all(self) -> None:
        while self._run_next():
            pass

    def _run_next(self) -> bool:
        try:
            task, future = self._waiting.popleft()
        except IndexError:
            return False
        if self._error is None:
            try:
                future.set_result(task())
                return True
            except Exception as error:
                self._error = error
        future.set_exception(self._error)
        return True


def run_tasks(tasks: Sequence[Callable[[], T]], threads: int) -> list[T]:
    """The results of `SharedWork`. One thread needs no futures, which outweigh small tasks."""
    return SharedWork(tasks, threads).results() if threads > 1 else [task() for task in tasks]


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
