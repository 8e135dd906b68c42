"""A thread that watches a script's progress, reports a hang with its stack, and ends the process.

Whoever has started the script then restarts it: the launcher, torchrun or a scheduler. The limits
are those of `process.hangs`.

A hang that holds the GIL stops this thread too. So it touches the launcher's stage file at each
poll, and `launch.hang_watch` acts when that stops.
"""

from __future__ import annotations

import faulthandler
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from types import FrameType
from typing import Literal, NamedTuple, NoReturn

import psutil

from decodiloco.learner.membership import Member
from decodiloco.learner.ranks.wire import RankGroup
from decodiloco.process.hangs import (
    HangLimits,
    counted_seconds,
    hang_limits,
    longer_advice,
    poll_seconds,
)
from decodiloco.process.host import REAL_HOST
from decodiloco.process.launch import STACK_SIGNAL, Launch
from decodiloco.process.stacks import has_remote_debugger, is_in_debugger, stack_line, stack_text
from decodiloco.process.units import format_age
from streams.errors import TransientError

BUSY_FRACTION = 0.05  # of a core; a thread that only polls for something uses far less
STDERR = 2

Phase = Literal["first step", "step", "evaluation", "waiting", "after loop", "over"]
"""`waiting` is for the run, which has its own limits. `after loop` follows a `break`."""

PLACES = {
    "first step": "before its first step",
    "step": "since its last step",
    "evaluation": "in an evaluation",
    "after loop": "after its loop and the run's end",
}


class Activity(NamedTuple):
    """What a script is doing, and the steps that it has made."""

    phase: Phase
    steps: int


@dataclass(slots=True)
class Pauses:
    """A script's present pause, and its longest earlier ones.

    A pause lasts for as long as its `Activity` stays the same.
    """

    activity: Activity = field(default_factory=lambda: Activity("first step", 0))
    seconds: float = 0.0
    is_busy: bool = False  # some rank has computed late in this pause
    longest_step_seconds: float = 0.0
    longest_evaluation_seconds: float = 0.0

    def observe(self, activity: Activity, elapsed_seconds: float) -> None:
        """Takes in one poll, which came so long after the one before."""
        if activity == self.activity:
            self.seconds += counted_seconds(elapsed_seconds)
            return
        if self.activity.phase == "evaluation":
            self.longest_evaluation_seconds = max(self.longest_evaluation_seconds, self.seconds)
        elif self.activity.phase != "waiting":
            self.longest_step_seconds = max(self.longest_step_seconds, self.seconds)
        self.activity = activity
        self.seconds = 0.0
        self.is_busy = False

    def limits(self, hang_seconds: float) -> HangLimits:
        """For the present pause. A long validation does not excuse a long step."""
        longest_seconds = self.longest_step_seconds
        if self.activity.phase != "step":
            longest_seconds = max(longest_seconds, self.longest_evaluation_seconds)
        may_be_work = self.is_busy or self.activity.phase != "step"
        return hang_limits(hang_seconds, longest_seconds, may_be_work)


class ChildrenClock:
    """The CPU time of child processes, for which a script may wait, as for a pool's metrics."""

    def __init__(self) -> None:
        self._pause: Activity | None = None
        self._seconds: dict[int, float] = {}  # by pid, at the last call

    def seconds_since(self, pause: Activity) -> float:
        """What they have used since the last call in this pause; 0 at the first."""
        seconds: dict[int, float] = {}
        for child in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):
                times = child.cpu_times()
                seconds[child.pid] = times.user + times.system
        before = self._seconds if pause == self._pause else seconds
        self._pause = pause
        self._seconds = seconds
        return sum(used - before.get(pid, 0.0) for pid, used in seconds.items())


class HangWatch:
    """Watches the thread that has created it. Each rank has its own."""

    def __init__(self, member: Member, hang_seconds: float, ranks: RankGroup | None) -> None:
        self._report = member.hang_report  # only on the first rank
        self._hang_seconds = hang_seconds
        # After its end, the run waits only this long for a learner.
        self._ended_seconds = min(hang_seconds, member.opened.times.orphan_seconds_max)
        self._ranks = ranks
        self._launch = Launch.read()
        self._log = REAL_HOST.logger("learner")
        self._who = ranks.describe([ranks.rank]) if ranks else "the script"
        self._thread = threading.current_thread()
        self._cpu_clock = _cpu_clock_of_this_thread()
        self._children = ChildrenClock()
        self._pauses = Pauses()
        self._is_reported = False  # the present pause

    def start(self, activity: Callable[[], Activity]) -> None:
        """Watches until the phase is `over`, or a debugger is seen."""
        if self._launch.stage_file:
            faulthandler.register(STACK_SIGNAL, STDERR, all_threads=False)
            os.register_at_fork(after_in_child=partial(faulthandler.unregister, STACK_SIGNAL))
        self._launch.mark("watched")
        watch = partial(self._watch, activity)
        threading.Thread(target=watch, name="decodiloco-hangs", daemon=True).start()

    @property
    def _has_run_ended(self) -> bool:
        return self._report is not None and self._report.has_run_ended

    @property
    def _limit_seconds(self) -> float:
        return self._ended_seconds if self._has_run_ended else self._hang_seconds

    def _watch(self, activity: Callable[[], Activity]) -> None:
        try:
            while self._poll(activity):
                self._launch.touch()
        finally:
            self._show("")
            self._launch.mark("unwatched")

    def _poll(self, activity: Callable[[], Activity]) -> bool:
        """Waits for one interval, and acts on what the script did. Returns whether to go on."""
        began_seconds = time.monotonic()
        began_cpu_seconds = self._cpu_clock()
        time.sleep(poll_seconds(self._ended_seconds))
        now = self._excusing_waits(activity())
        if now.phase == "over" or not self._thread.is_alive():
            return False
        elapsed_seconds = time.monotonic() - began_seconds
        if self._is_reported and now != self._pauses.activity:
            self._end_report()
        self._pauses.observe(now, elapsed_seconds)
        frame = self._frame_of_long_pause()
        if has_remote_debugger() or (frame is not None and is_in_debugger(frame)):
            self._on_any_rank("debugger", True)
            return False
        if frame is None:
            return True
        if self._on_any_rank("debugger", False):
            return False
        cpu_seconds = self._cpu_clock() - began_cpu_seconds + self._children.seconds_since(now)
        is_busy = cpu_seconds > BUSY_FRACTION * elapsed_seconds
        self._pauses.is_busy |= self._on_any_rank(f"busy/{now.steps}", is_busy)
        self._judge(frame)
        return True

    def _excusing_waits(self, activity: Activity) -> Activity:
        """Lines after the loop may take any time, but not once the run has ended without them."""
        has_final_model = self._report is not None and self._report.has_final_model
        is_free = activity.phase == "after loop" and not self._has_run_ended
        if activity.phase != "over" and (has_final_model or is_free):
            return Activity("waiting", activity.steps)
        return activity

    def _frame_of_long_pause(self) -> FrameType | None:
        """Where the script is, from half the time of the earliest report on.

        What it does earlier says nothing: a step may have computed before it got stuck.
        """
        pauses = self._pauses
        earliest = hang_limits(self._limit_seconds, pauses.longest_step_seconds, may_be_work=False)
        if pauses.activity.phase == "waiting" or pauses.seconds < earliest.report_seconds / 2:
            return None
        return sys._current_frames().get(self._thread.ident or 0)

    def _judge(self, frame: FrameType) -> None:
        """Reports a pause that is too long, or ends the process."""
        limits = self._pauses.limits(self._limit_seconds)
        verdict = limits.verdict(self._pauses.seconds)
        if verdict == "restart" and self._launch.run:  # in a notebook, nobody would restart it
            self._exit(frame)
        if verdict or self._is_reported:
            self._report_pause(frame, limits)

    def _on_any_rank(self, fact: str, holds_here: bool) -> bool:
        """Whether any rank has stated this fact. The others may wait for it in a collective."""
        if self._ranks is not None:
            with suppress(RuntimeError):  # the store may have died with its rank
                return bool(self._ranks.store.add(f"hangs/{fact}", int(holds_here)))
        return holds_here

    def _pause_text(self) -> str:
        place = PLACES[self._pauses.activity.phase]
        return f"no progress for {format_age(self._pauses.seconds)} {place}"

    def _report_pause(self, frame: FrameType, limits: HangLimits) -> None:
        outlook = f"; {limits.outlook}" if self._launch.run else ""
        self._show(f"{self._pause_text()}{outlook}. It is at {stack_line(frame)}")
        if not self._is_reported:
            self._is_reported = True
            self._log.warning(f"{self._who} may hang: {self._pause_text()}{outlook}")
            _print(stack_text(frame))

    def _end_report(self) -> None:
        self._is_reported = False
        self._show("")
        self._log.warning(f"{self._who} goes on after {format_age(self._pauses.seconds)}")

    def _show(self, text: str) -> None:
        if self._report is not None:
            self._report.show(text)

    def _exit(self, frame: FrameType) -> NoReturn:
        """Without the interpreter's shutdown, which needs the thread that hangs."""
        try:
            self._log.error(
                f"{self._who} hangs, and exits to be restarted: {self._pause_text()}; "
                f"{longer_advice(self._has_run_ended)}"
            )
            _print(stack_text(frame))
            self._launch.mark("hung")
            if self._report is not None:
                self._report.leave()
            for child in psutil.Process().children(recursive=True):  # one of them may be the cause
                with suppress(psutil.Error):
                    child.kill()
        finally:
            os._exit(TransientError.exit_code)


def _print(text: str) -> None:
    """Past `sys.stderr`, which a script may have redirected."""
    with suppress(OSError):
        os.write(STDERR, text.encode(errors="replace"))


def _cpu_clock_of_this_thread() -> Callable[[], float]:
    if not hasattr(time, "pthread_getcpuclockid"):  # on macOS
        return time.process_time
    clock = time.pthread_getcpuclockid(threading.get_ident())

    def read() -> float:
        with suppress(OSError):  # the thread has ended
            return time.clock_gettime(clock)
        return 0.0

    return read
