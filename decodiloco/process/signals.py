"""Lets coroutines and long waits notice the signals that ask a process to stop."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import FrameType
from typing import Any

from streams.errors import Failure

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
WATCHED_SIGNALS = (*STOP_SIGNALS, signal.SIGUSR1, signal.SIGUSR2)  # schedulers warn with these

Handler = Callable[[int, FrameType | None], None]

_stop_signal: int | None = None


def handled_signals() -> list[signal.Signals]:
    """STOP_SIGNALS, without SIGHUP if it is ignored, as under `nohup`."""
    ignored = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return [number for number in STOP_SIGNALS if number != signal.SIGHUP or not ignored]


def stop_on_signal(stop: Callable[[], object]) -> None:
    """Calls `stop` on a termination signal."""
    loop = asyncio.get_running_loop()
    for number in handled_signals():
        loop.add_signal_handler(number, stop)


def take_signal(number: int, handler: Handler) -> bool:
    """Unless the program has a handler, or this is not the main thread. Returns whether it did."""
    is_free = _can_set_handlers() and signal.getsignal(number) is _default_handler(number)
    if is_free:
        signal.signal(number, handler)
        # A pool ends its forked processes by SIGTERM.
        os.register_at_fork(after_in_child=partial(release_signal, number, handler))
    return is_free


def release_signal(number: int, handler: Handler) -> None:
    """Undoes `take_signal`, unless the program has installed another handler since."""
    if _can_set_handlers() and signal.getsignal(number) == handler:
        signal.signal(number, _default_handler(number))


def ignore_stop_signals(numbers: Iterable[int] = STOP_SIGNALS) -> None:
    """By a handler, since the programs that this process starts would inherit SIG_IGN."""
    for number in numbers:
        signal.signal(number, lambda *_: None)


def stop_signal() -> int | None:
    """The signal that has cancelled the work of `run_until_stopped`, if one has."""
    return _stop_signal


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
    global _stop_signal
    _stop_signal = None

    async def guarded() -> None:
        task = asyncio.ensure_future(work)

        def stop(number: int) -> None:
            global _stop_signal
            if _stop_signal is None:
                _stop_signal = number
                task.cancel()
                if on_stop is not None:
                    with suppress(OSError):  # it may print to a closed terminal
                        on_stop()

        for number in handled_signals():
            asyncio.get_running_loop().add_signal_handler(number, stop, number)
        try:
            await task
        except asyncio.CancelledError:
            if _stop_signal is None:
                raise

    try:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(guarded())
    except* Failure as group:
        raise first_error(group) from None
    return _stop_signal is None


def first_error(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """The first error in a possibly nested group."""
    first = group.exceptions[0]
    return first_error(first) if isinstance(first, BaseExceptionGroup) else first


def _default_handler(number: int) -> Handler | signal.Handlers:
    return signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL


def _can_set_handlers() -> bool:
    return threading.current_thread() is threading.main_thread()
