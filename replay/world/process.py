"""A simulated process: an event loop, threads and a log. It does not know the program it runs."""

from __future__ import annotations

from asyncio import CancelledError, run_coroutine_threadsafe
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any, Literal, Protocol

from decodiloco.process.host import Host
from replay.world.loop import VirtualLoop, WorldScheduler
from replay.world.threads import VirtualExecutor, VirtualThreads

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
        self, scheduler: WorldScheduler, machine: Machine, random: Random, observer: ProcessObserver
    ) -> None:
        self.machine = machine
        self.random = random
        self.has_started = False  # it has sent a heartbeat
        self.is_asked_to_stop = False  # as by SIGTERM
        self.loop = VirtualLoop(scheduler, uptime_seconds=random.uniform(100.0, 10_000.0))
        self.threads = VirtualThreads(self.loop)
        self.loop.executor = self._executor(4, "default")
        self._scheduler = scheduler
        self._observer = observer
        logger = _ObservedLogger(partial(observer.on_log, self))
        self.host = Host(
            monotonic=self.loop.time,
            wall_time=lambda: START_TIME_SECONDS + scheduler.now + machine.clock_error_seconds,
            random_bytes=random.randbytes,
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

    def compute(self, seconds: float) -> None:
        """Blocks a thread for work that takes about so long on a healthy machine."""
        if seconds:
            self.threads.sleep(seconds * self.machine.slowness * self.random.uniform(0.95, 1.05))

    def kill(self) -> None:
        """Like SIGKILL. Tasks and threads are unwound, but their cleanup reaches no port or log."""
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
        return VirtualExecutor(self.threads, count, partial(self.compute, self.machine.job_seconds))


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
