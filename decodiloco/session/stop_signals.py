"""Delays a signal that stops a script until its learner can leave with a checkpoint.

That is between two optimizer steps, where all ranks agree on it. The script then gets what the
signal would raise: KeyboardInterrupt for SIGINT, and SystemExit for SIGTERM and SIGHUP.

    first signal ----- the next step -------------------> the learner leaves, then it is raised
    first signal ----- no step in time, or Ctrl-C again -> it is raised, and the exit leaves
"""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Iterable
from types import FrameType

from decodiloco.config.times import REPEATED_SIGNAL_SECONDS, SIGTERM_SECONDS, STOP_STEP_SECONDS
from decodiloco.learner.membership import Member
from decodiloco.process.signals import release_signal, take_signal
from decodiloco.process.stacks import is_in_debugger


class StopSignals:
    """Handles those of these signals for which the script has no handler of its own."""

    def __init__(self, member: Member, numbers: Iterable[int]) -> None:
        self.number = 0  # of the first signal; 0 until one has come
        self.is_raised = False  # whether the script has got an exception for it
        self.is_leaving = False  # the learner writes its checkpoint, which no time limit cuts short
        self._member = member
        self._signal_seconds = 0.0  # when the first signal came
        self._is_overdue = False  # the next signal is our own, because no step came in time
        self.taken = [number for number in numbers if self._take(number)]

    def is_handling(self, number: int) -> bool:
        """False also if the script has replaced our handler since."""
        return signal.getsignal(number) == self._on_signal

    def exception(self) -> BaseException:
        """What ends the script. A rank that got no signal itself exits as after SIGTERM."""
        self.is_raised |= threading.current_thread() is threading.main_thread()  # no prefetcher
        return _exception_for(self.number or signal.SIGTERM)

    def release(self) -> None:
        """Restores the default handlers, except after a signal.

        Its repetition must not interrupt what the script does on its way out.
        """
        if not self.number:
            for number in self.taken:
                release_signal(number, self._on_signal)

    def _take(self, number: int) -> bool:
        """Also from an earlier session that a signal has stopped, as in a notebook."""
        earlier = getattr(signal.getsignal(number), "__self__", None)
        if isinstance(earlier, StopSignals) and earlier._member.view.has_ended:
            release_signal(number, earlier._on_signal)
        return take_signal(number, self._on_signal)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if self.number:
            self._on_further_signal(number)
            return
        is_for_debugger = number == signal.SIGINT and is_in_debugger(frame)
        if self._member.view.has_ended or is_for_debugger:
            raise _exception_for(number)
        self._signal_seconds = time.monotonic()  # first, since a repetition may interrupt this
        self.number = number
        _, step_seconds = self._member.view.last_step
        timer = threading.Timer(max(STOP_STEP_SECONDS, 2 * step_seconds), self._interrupt)
        timer.daemon = True
        timer.start()

    def _on_further_signal(self, number: int) -> None:
        """One stop may arrive twice: from a scheduler, and from a launcher that passes it on."""
        if self._is_overdue:
            self._is_overdue = False
            raise self.exception()
        # After Ctrl-C the launcher adds a SIGTERM, which must not cut the script's saving short.
        same_stop_seconds = REPEATED_SIGNAL_SECONDS if number == signal.SIGINT else SIGTERM_SECONDS
        if time.monotonic() - self._signal_seconds > same_stop_seconds:
            self.is_raised = True
            raise _exception_for(number)

    def _interrupt(self) -> None:
        """Has the exception raised wherever the script is, as in a long validation.

        If the session has ended meanwhile, only Ctrl-C is: after SIGTERM the script may still save.
        """
        has_ended = self._member.view.has_ended
        is_due = self.number == signal.SIGINT if has_ended else not self.is_leaving
        if self.is_raised or not is_due:
            return
        self._is_overdue = True
        main = threading.main_thread().ident
        assert main is not None
        signal.pthread_kill(main, self.number)


def _exception_for(number: int) -> BaseException:
    return KeyboardInterrupt() if number == signal.SIGINT else SystemExit(128 + number)
