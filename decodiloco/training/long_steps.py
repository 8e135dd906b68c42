"""What the built-in trainer must notice while a step is under way: a stop signal, and a hang.

`StopNotice` handles stop signals, such as a spot machine's preemption notice, even during a long
step. Python runs signal handlers between two bytecodes of the main thread, so a long kernel delays
them. A watchdog thread on the wakeup file descriptor enforces the deadline instead.

`StepWatch` warns of a training step that does not end. Ranks that wait for a hung GPU never reach
`step`.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Literal, NoReturn

from decodiloco.config.times import (
    RANK_WATCH_SECONDS,
    REPEATED_SIGNAL_SECONDS,
    STOP_NOTICE_SECONDS,
)
from decodiloco.process.signals import handled_signals


class StopNotice:
    """Records a stop signal in `reason`: "preempted" for SIGTERM, otherwise "asked".

    Until `is_graceful` is set there is nothing to save, and the first signal exits with code 0.
    After that the training loop checks `reason` after each step. The process exits immediately on a
    second signal, or `STOP_NOTICE_SECONDS` after the first. One that closely follows the first is
    the same stop: a scheduler signals every process, and a launcher passes its signal on.
    """

    def __init__(self) -> None:
        self.reason: Literal["preempted", "asked"] | None = None
        self.is_graceful = False
        self._first_seconds: float | None = None
        self._read_fd, write_fd = os.pipe()
        os.set_blocking(write_fd, False)
        signal.set_wakeup_fd(write_fd, warn_on_full_buffer=False)
        self._stop_signals = handled_signals()
        for number in self._stop_signals:
            signal.signal(number, self._on_signal)
        threading.Thread(target=self._watch, name="decodiloco-notice", daemon=True).start()

    @property
    def remaining_seconds(self) -> float:
        """Time until the forced exit; the full notice period before the first signal."""
        now_seconds = time.monotonic()
        return (self._first_seconds or now_seconds) + STOP_NOTICE_SECONDS - now_seconds

    def end_grace(self) -> None:
        """There is nothing to save any more, so a signal exits, also one that came earlier."""
        self.is_graceful = False
        if self.reason is not None:
            self.exit_process(3, "stopped while the host is unreachable; the same command rejoins")

    def exit_process(self, code: int, message: str = "") -> NoReturn:
        """Prints `message`, if any, to stderr and exits immediately.

        Skips the interpreter's shutdown, which takes seconds with torch on a busy machine.
        """
        if message:
            print(f"decodiloco: {message}", file=sys.stderr)
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        self._first_seconds = self._first_seconds or time.monotonic()  # or set by `_watch`
        self.reason = self.reason or ("preempted" if number == signal.SIGTERM else "asked")
        if not self.is_graceful:
            raise SystemExit(0)

    def _watch(self) -> None:
        while self._next_signal(None) not in self._stop_signals:
            pass
        first_seconds = self._first_seconds = self._first_seconds or time.monotonic()
        while number := self._next_signal(max(0.0, self.remaining_seconds)):
            is_new = time.monotonic() - first_seconds > REPEATED_SIGNAL_SECONDS
            if is_new and number in self._stop_signals:
                _force_exit(128 + number, "asked to stop a second time")
        _force_exit(3, f"still running {STOP_NOTICE_SECONDS:.0f} s after it was asked to stop")

    def _next_signal(self, seconds_max: float | None) -> int:
        """Any signal that has a handler, such as a DataLoader's SIGCHLD; 0 after the time."""
        is_readable = select.select([self._read_fd], [], [], seconds_max)[0]
        return os.read(self._read_fd, 1)[0] if is_readable else 0


def _force_exit(code: int, why: str) -> None:
    """Exits without waiting for other threads."""
    message = f"decodiloco: {why}: ended at once; the same command joins again\n"
    os.write(sys.stderr.fileno(), message.encode())
    os._exit(code)


class StepWatch:
    """Calls `warn` once for a step that exceeds `seconds`, and twice the longest earlier step."""

    def __init__(self, warn: Callable[[str], object], seconds: float) -> None:
        self._warn = warn
        self._seconds = seconds
        self._began_seconds: float | None = None
        threading.Thread(target=self._watch, name="decodiloco-steps", daemon=True).start()

    @contextmanager
    def step(self) -> Iterator[None]:
        began_seconds = self._began_seconds = time.monotonic()
        try:
            yield
        finally:
            self._began_seconds = None
        self._seconds = max(self._seconds, 2 * (time.monotonic() - began_seconds))

    def _watch(self) -> None:
        while True:
            time.sleep(RANK_WATCH_SECONDS)
            began_seconds = self._began_seconds
            if began_seconds is not None and time.monotonic() - began_seconds > self._seconds:
                self._began_seconds = None
                self._warn(
                    f"a training step has not ended after {self._seconds:.0f} s; unless it still "
                    "compiles, check this device and the logs of the other ranks, and restart"
                )
