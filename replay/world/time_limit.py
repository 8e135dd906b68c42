"""Limits the real time of a simulated run, whose other limits are in virtual time."""

from __future__ import annotations

import signal
import threading
import time

SEED_STALL_SECONDS_MAX = 180.0  # for half a second of a simulated run; then: its seed fails

REPEAT_SECONDS = 1.0  # the interrupted code may catch the error, or hang again in its cleanup


class OutOfTime(SystemExit):
    """A SystemExit, because asyncio's tasks pass it on instead of keeping it as their result."""


class TimeLimit:
    """Limits the CPU time and the stalls of a block, which calls `check` often.

    CPU time counts, so a loaded machine fails no seed. In the main thread, an alarm ends a block
    that spins or is blocked between two checks.
    """

    def __init__(self, cpu_seconds: float) -> None:
        self.why_expired = ""
        self._cpu_seconds = cpu_seconds

    def __enter__(self) -> None:
        self._began = time.monotonic()
        self._began_cpu = time.thread_time()
        self._has_alarm = threading.current_thread() is threading.main_thread()
        if self._has_alarm:
            self._outer_handler = signal.signal(signal.SIGALRM, self._on_alarm)
            self._outer_timer = self._set_alarm()

    def __exit__(self, *_: object) -> None:
        """Restores the alarm that was set outside the block, less the time that has passed."""
        if self._has_alarm:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, self._outer_handler)
            seconds, interval = self._outer_timer
            if seconds:
                left = seconds - (time.monotonic() - self._began)
                signal.setitimer(signal.ITIMER_REAL, max(left, 1e-6), interval)  # 0 would cancel it

    def check(self) -> None:
        """Raises OutOfTime if the CPU time is used up, and else restarts the alarm for stalls."""
        if time.thread_time() - self._began_cpu >= self._cpu_seconds:
            self.why_expired = f"did not end within {self._cpu_seconds:g} s of CPU time"
        if self.why_expired:
            raise OutOfTime
        if self._has_alarm:
            self._set_alarm()

    def _set_alarm(self) -> tuple[float, float]:
        return signal.setitimer(signal.ITIMER_REAL, SEED_STALL_SECONDS_MAX, REPEAT_SECONDS)

    def _on_alarm(self, *_: object) -> None:
        self.why_expired = f"made no progress for {SEED_STALL_SECONDS_MAX:g} s"
        raise OutOfTime
