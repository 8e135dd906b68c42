"""A simulated process: an event loop, threads and a log. It does not know the program it runs."""

from __future__ import annotations

from asyncio import CancelledError, run_coroutine_threadsafe
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, Future
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, Protocol

from greenlet import getcurrent, greenlet

from decodiloco.process.host import Host
from replay.world.draws import Draws
from replay.world.loop import VirtualLoop, WorldScheduler

Role = Literal["learner", "syncer", "merger", "opener"]

START_TIME_SECONDS = 1_700_000_000.0


@dataclass(slots=True)
class Machine:
    """Where the processes of one name run; its speed and its clock outlast them."""

    name: str
    role: Role
    job_seconds: float = 0.0  # to compute one job of an executor
    transfer_seconds: float = 0.0  # to upload or download one blob
    slowness: float = 1.0
    slowed_until_seconds: float = 0.0  # work that a fault has slowed can outlast that fault
    clock_error_seconds: float = 0.0
    loss_factor: float = 1.0  # of the losses that it reports


class ProcessObserver(Protocol):
    """What the world sees of a process."""

    def on_point(self, process: Process, point: str) -> None:
        """The process passes a point at which it may be killed or paused."""

    def on_log(self, process: Process, level: str, event: str, **fields: object) -> None: ...

    def on_exit(self, process: Process, error: Exception | None) -> None:
        """The program returned or raised; not called for a killed process."""


class Process:
    """One start of a program. `host` is all that the program sees of its machine."""

    def __init__(
        self, scheduler: WorldScheduler, machine: Machine, draws: Draws, observer: ProcessObserver
    ) -> None:
        """Creates a simulated process, whose `host` gives its program virtual time and threads.

        `draws` are its seeded random generators. `observer` sees its log lines and its exit.
        """
        self.machine = machine
        self.draws = draws
        self.has_started = False  # it has sent a heartbeat
        self.is_asked_to_stop = False  # as by SIGTERM
        self.loop = VirtualLoop(scheduler, uptime_seconds=draws["uptime"].uniform(100.0, 10_000.0))
        self.threads = VirtualThreads(self.loop)
        self.loop.executor = self._executor(count=4, name="default")
        self._scheduler = scheduler
        self._observer = observer
        logger = _ObservedLogger(partial(observer.on_log, self))
        self.host = Host(
            monotonic=self.loop.time,
            wall_time=lambda: START_TIME_SECONDS + scheduler.now + machine.clock_error_seconds,
            random_bytes=draws["bytes"].randbytes,
            executor=self._executor,
            daemon_executor=self._executor,
            loop_thread=lambda _: _SharedLoop(self.loop),
            wait=self.threads.wait,
            logger=lambda _: logger,
            fingerprint="world",
        )

    def start(self, program: Callable[[], None]) -> None:
        """Runs the program in the main thread."""

        def main() -> None:
            try:
                program()
            except Exception as error:
                self._exit(error)
            else:
                self._exit(None)

        self.threads.start(main)

    def run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Like `asyncio.run`, for the main thread."""
        running = run_coroutine_threadsafe(coroutine, self.loop)
        self.threads.wait(running, None)
        running.result()

    def compute(self, work: str, seconds: float, slowness: float = 1.0) -> None:
        """Blocks the calling thread in virtual time, for work that normally takes `seconds`.

        Faults multiply that by the machine's slowness, and by `slowness` for a slow store. `work`
        names the random generator of the jitter. The end of slowed work is noted, since the run is
        given time to recover only from then on.
        """
        if not seconds:
            return
        machine = self.machine
        seconds = seconds * slowness * machine.slowness * self.draws[work].uniform(0.95, 1.05)
        if slowness * machine.slowness > 1:
            end_seconds = self._scheduler.now + seconds
            machine.slowed_until_seconds = max(machine.slowed_until_seconds, end_seconds)
        self.threads.sleep(seconds)

    def kill(self) -> None:
        """Ends the process like SIGKILL. Its tasks and threads unwind, but reach no port or log."""
        if not self.loop.is_dead:
            self.loop.is_dead = True
            self.loop.resume()
            self.loop.cancel_tasks()
            self.loop.call_soon(self.threads.unwind)

    def check_alive(self) -> None:
        """Every port calls this before it has any effect."""
        if self.loop.is_dead:
            raise CancelledError

    def reach(self, point: str) -> None:
        """Passes a point at which a fault may kill this process."""
        self.check_alive()
        self._observer.on_point(self, point)
        self.check_alive()

    def _exit(self, error: Exception | None) -> None:
        if not self.loop.is_dead:
            self.kill()
            self._scheduler.call_later(0.0, self._observer.on_exit, self, error)

    def _executor(self, count: int, name: str) -> VirtualExecutor:
        return VirtualExecutor(
            self.threads, count, partial(self.compute, "job", self.machine.job_seconds)
        )


@dataclass(frozen=True, slots=True)
class _SharedLoop:
    """Stands in for a network thread: all threads of a process take turns with its one loop."""

    loop: VirtualLoop

    def stop(self) -> None:
        self.loop.cancel_tasks()


class _ObservedLogger:
    def __init__(self, write: Callable[..., None]) -> None:
        self.info = partial(write, "info")
        self.warning = partial(write, "warning")
        self.error = partial(write, "error")

    def debug(self, event: str, **fields: object) -> None:
        """Dropped, as at the default log level."""

    def bind(self, **fields: object) -> _ObservedLogger:
        return self


class VirtualThreads:
    """The threads of one process, in virtual time: greenlets that run until they block.

    So blocking code (a training loop, a merge, an upload) runs unchanged and in a reproducible
    order. Once the process is dead, whatever blocks raises CancelledError.
    """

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
        """Blocks the calling greenlet until the future is done or `seconds` have passed.

        Returns whether it is done. Whichever happens first wakes the greenlet, and only once.
        """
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
        """Runs a function in an idle greenlet or a new one, until it blocks or returns."""
        if self._loop.is_dead:
            return
        if not self._idle:
            thread = greenlet(self._run)
            self._idle.append(thread)
            self._threads.append(thread)
        self._idle.pop().switch(function)

    def _run(self, function: Callable[[], None]) -> None:
        """The body of a thread: runs a function, then waits idle for the next."""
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

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        self._queue.append((future, partial(fn, *args, **kwargs)))
        if self._free:
            self._free -= 1
            self._threads.start(self._drain)
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Cancels queued calls; running ones continue, as in a real thread."""
        while self._queue:
            future, _ = self._queue.popleft()
            future.cancel()

    def _drain(self) -> None:
        """The work of one thread: runs queued calls until there is none."""
        while self._queue:
            future, call = self._queue.popleft()
            if future.set_running_or_notify_cancel():
                try:
                    self._compute()
                    future.set_result(call())
                except (Exception, CancelledError) as error:
                    future.set_exception(error)
        self._free += 1
