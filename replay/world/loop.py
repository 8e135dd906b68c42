"""asyncio in virtual time: one scheduler for a world, and an event loop on it for each process.

When no callback is ready, time jumps to the next timer. Nothing here depends on a real clock or on
memory addresses, so the same callbacks run in the same order every time.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor
from heapq import heappop, heappush
from itertools import count
from typing import Any

from streams.errors import Failure

TICK_SECONDS = 1e-6  # each callback takes some time, so that a wait for a rounding error ends
BUSY_CALLBACKS_MAX = 50_000  # in one `run_for`; a world runs half a second at a time


class ScheduledCall:
    """A callback that is ready or waits for its time; `loop` is None for those of the world."""

    __slots__ = ("args", "callback", "loop")

    def __init__(
        self, loop: VirtualLoop | None, callback: Callable[..., object], args: tuple[Any, ...]
    ) -> None:
        self.loop = loop
        self.callback: Callable[..., object] | None = callback
        self.args = args

    def cancel(self) -> None:
        self.callback = None


class WorldScheduler:
    """The clock of a world and the order of all its callbacks."""

    def __init__(self) -> None:
        self.now = 0.0
        self.ready: deque[ScheduledCall] = deque()
        # A heap of time, number and call. Plain tuples, since this is the hottest loop.
        self._timers: list[tuple[float, int, ScheduledCall]] = []
        self._order = count()

    def call_later(self, seconds: float, callback: Callable[..., object], *args: Any) -> None:
        """Schedules a callback that belongs to no process: a server's, or a fault's."""
        self.add_timer(self.now + seconds, ScheduledCall(None, callback, args))

    def add_timer(self, when: float, handle: ScheduledCall) -> ScheduledCall:
        heappush(self._timers, (when, next(self._order), handle))
        return handle

    def run_for(self, seconds: float) -> None:
        """Advances virtual time by `seconds`, running each callback as it comes due.

        Each callback runs with the event loop of its process as asyncio's running loop. What a
        callback raises is passed on.
        """
        deadline = self.now + seconds
        ready = self.ready
        timers = self._timers
        callers_loop = asyncio._get_running_loop()
        running = callers_loop
        callbacks_run = 0
        try:
            while ready or (timers and timers[0][0] <= deadline):  # the earliest timer's time
                callbacks_run += 1
                assert callbacks_run < BUSY_CALLBACKS_MAX, "a process spins, and hardly ever waits"
                if ready:
                    handle = ready.popleft()
                else:
                    when, _, handle = heappop(timers)
                    if when > self.now:
                        self.now = when
                if handle.callback is None:  # cancelled
                    continue
                loop = handle.loop
                if loop is not None:
                    if loop.held is not None:  # its process is paused
                        loop.held.append(handle)
                        continue
                    if loop is not running:
                        running = loop
                        asyncio._set_running_loop(loop)
                self.now += TICK_SECONDS
                handle.callback(*handle.args)
        finally:
            asyncio._set_running_loop(callers_loop)
        self.now = max(self.now, deadline)

    def clear_timers(self) -> None:
        self._timers.clear()


class VirtualLoop(asyncio.BaseEventLoop):
    """The event loop of one process. It has no sockets and ignores context variables."""

    executor: Executor
    """Runs the calls of `asyncio.to_thread`."""

    def __init__(self, scheduler: WorldScheduler, uptime_seconds: float = 0.0) -> None:
        """Creates a loop on the world's scheduler, whose clock is `uptime_seconds` ahead."""
        super().__init__()
        self.set_debug(False)
        self.held: list[ScheduledCall] | None = None  # what came due while the process is paused
        self.is_dead = False
        self._scheduler = scheduler
        self._uptime_seconds = uptime_seconds
        self._tasks: dict[asyncio.Task[Any], None] = {}  # a set that keeps its order
        self._task_numbers = count()

    def __del__(self) -> None:
        """Nothing needs closing."""

    get_debug = staticmethod(bool)  # False without a Python call, for every new future

    def time(self) -> float:
        return self._scheduler.now + self._uptime_seconds

    def call_soon[*Ts](
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Any = None
    ) -> Any:
        handle = ScheduledCall(self, callback, args)
        self._scheduler.ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_at[*Ts](
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Any = None
    ) -> Any:
        return self._scheduler.add_timer(
            when - self._uptime_seconds, ScheduledCall(self, callback, args)
        )

    def call_later[*Ts](
        self, delay: float, callback: Callable[[*Ts], object], *args: *Ts, context: Any = None
    ) -> Any:
        return self._scheduler.add_timer(
            self._scheduler.now + delay, ScheduledCall(self, callback, args)
        )

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = _OrderedTask(coro, self, next(self._task_numbers))
        self._tasks[task] = None
        task.add_done_callback(self._on_task_done)
        if self.is_dead:
            task.cancel()
        return task

    def run_in_executor[*Ts](
        self, executor: Any, func: Callable[[*Ts], Any], *args: *Ts
    ) -> asyncio.Future[Any]:
        return asyncio.wrap_future((executor or self.executor).submit(func, *args), loop=self)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignores results that nobody read: the garbage collector reports them at any time."""

    def pause(self) -> None:
        """Like SIGSTOP: callbacks that come due wait for `resume`, and the clock keeps running."""
        if self.held is None and not self.is_dead:
            self.held = []

    def resume(self) -> None:
        self._scheduler.ready.extend(self.held or ())
        self.held = None

    def cancel_tasks(self) -> None:
        for task in list(self._tasks):
            task.cancel()

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        """An error that is no Failure is a bug, even in a task that nobody awaits."""
        del self._tasks[task]
        error = None if task.cancelled() or self.is_dead else task.exception()
        if error is not None and not isinstance(error, Failure | ExceptionGroup):
            raise error


class _OrderedTask(asyncio.Task[Any]):
    """A task that hashes by its number: a TaskGroup cancels its tasks in the order of a set."""

    def __init__(self, coroutine: Any, loop: VirtualLoop, number: int) -> None:
        self._number = number
        super().__init__(coroutine, loop=loop)

    def __hash__(self) -> int:
        return self._number
