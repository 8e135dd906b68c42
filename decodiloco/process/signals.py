"""Lets coroutines and long waits notice the signals that ask a process to stop."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from streams.errors import Failure

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
WATCHED_SIGNALS = (*STOP_SIGNALS, signal.SIGUSR1, signal.SIGUSR2)  # schedulers warn with these


def handled_signals() -> list[signal.Signals]:
    """STOP_SIGNALS, without SIGHUP if it is ignored, as under `nohup`."""
    ignored = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return [number for number in STOP_SIGNALS if number != signal.SIGHUP or not ignored]


def stop_on_signal(stop: Callable[[], object]) -> None:
    """Calls `stop` on a termination signal."""
    loop = asyncio.get_running_loop()
    for number in handled_signals():
        loop.add_signal_handler(number, stop)


def handle_sigterm(handler: Callable[[], None]) -> bool:
    """Unless the program has a handler, or this is not the main thread. Returns whether it did."""

    def handle(*_: object) -> None:
        handler()

    def reset() -> None:  # a pool ends its forked processes by SIGTERM
        if signal.getsignal(signal.SIGTERM) is handle:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    if is_free := _can_set_handlers() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, handle)
        os.register_at_fork(after_in_child=reset)
    return is_free


@contextmanager
def interrupting_signals() -> Iterator[None]:
    """Makes every stop signal act like Ctrl-C."""

    def interrupt(*_: object) -> None:
        signal.raise_signal(signal.SIGINT)  # `asyncio.run` then cancels its task

    earlier = {number: signal.getsignal(number) for number in handled_signals()}
    for number in earlier:
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else interrupt)
    try:
        yield
    finally:
        for number, handler in earlier.items():
            signal.signal(number, handler)


@contextmanager
def watching_signals(numbers: Iterable[int] = WATCHED_SIGNALS) -> Iterator[list[int]]:
    """Lists the signals that the program's own handlers get meanwhile; only on the main thread."""
    received: list[int] = []
    numbers = numbers if _can_set_handlers() else ()
    handlers: dict[int, Any] = {n: each for n in numbers if callable(each := signal.getsignal(n))}

    def watch(number: int, frame: Any) -> None:
        received.append(number)
        handlers[number](number, frame)

    for number in handlers:
        signal.signal(number, watch)
    try:
        yield received
    finally:
        # Another thread ends the watch if it calls `session.leave`, or runs the garbage collector.
        # Then `watch` stays installed, and keeps passing the signals on.
        if _can_set_handlers():
            for number, handler in handlers.items():
                if signal.getsignal(number) is watch:  # a handler may have installed another
                    signal.signal(number, handler)


def run_until_stopped(
    work: Coroutine[Any, Any, object],
    on_stop: Callable[[], None] | None = None,
    new_loop: Callable[[], asyncio.AbstractEventLoop] | None = None,
) -> bool:
    """Runs `work`; returns False if a stop signal cancelled it.

    Later signals are ignored, so that they cannot interrupt the shutdown. If a task group fails,
    its first error is raised.
    """
    stopped = False

    async def guarded() -> None:
        task = asyncio.ensure_future(work)

        def stop() -> None:
            nonlocal stopped
            if not stopped:
                stopped = True
                task.cancel()
                if on_stop is not None:
                    with suppress(OSError):  # it may print to a closed terminal
                        on_stop()

        stop_on_signal(stop)
        try:
            await task
        except asyncio.CancelledError:
            if not stopped:
                raise

    failure = None
    try:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(guarded())
    except* Failure as group:
        failure = first_error(group)
    if failure is not None:  # Python 3.11.2 would wrap an error of `except*` in a new group
        raise failure from None
    return not stopped


def first_error(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """The first error in a possibly nested group."""
    first = group.exceptions[0]
    return first_error(first) if isinstance(first, BaseExceptionGroup) else first


def _can_set_handlers() -> bool:
    return threading.current_thread() is threading.main_thread()
