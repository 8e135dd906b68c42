"""Notices the two hangs that a script cannot report itself, with the limits of `process.hangs`.

    starting   it has not called `join` yet, so nothing of ours runs in it
    frozen     a call holds the GIL, which stops the thread of `session.hang_watch`

That thread touches the script's stage file at each look.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import NamedTuple

from decodiloco.config.times import HANG_SECONDS
from decodiloco.process.hangs import (
    HangLimits,
    Verdict,
    counted_seconds,
    hang_limits,
    longer_advice,
)
from decodiloco.process.units import format_age


@dataclass(slots=True)
class HangPolicy:
    """Sets the time limits for the scripts of one launcher, from what it has seen of them."""

    hang_seconds: float = HANG_SECONDS
    has_run_ended: bool = False
    longest_start_seconds: float = 0.0  # until `join`, of any script here; 0 if none has got there

    def end_run(self, seconds_max: float) -> None:
        """Shortens the limit: after its end, the run waits only `seconds_max` for a learner."""
        self.has_run_ended = True
        self.hang_seconds = min(self.hang_seconds, seconds_max)

    def start_limits(self) -> HangLimits | None:
        """How long a script may take until its `join`, judged by the slowest start so far.

        None for the first script of an open run, which may prepare its data for hours.
        """
        has_example = self.longest_start_seconds > 0
        if not (has_example or self.has_run_ended):
            return None
        is_overdue = has_example and self.has_run_ended
        return hang_limits(self.hang_seconds, self.longest_start_seconds, not is_overdue)


class Finding(NamedTuple):
    """What to do about a script, and the words for it."""

    verdict: Verdict
    text: str


class ScriptPauses:
    """Follows one start of a script. Pure: the caller passes what it has seen."""

    def __init__(self, policy: HangPolicy) -> None:
        self._policy = policy
        self._is_starting = True
        self._touched = 0  # the stage file's time of modification, at the last look
        self._seconds = 0.0  # of the present pause
        self._verdict: Verdict = ""  # the last one on that pause

    def look(self, stages: Counter[str], touched: int, elapsed_seconds: float) -> Finding | None:
        """Adds the elapsed time to the present pause, and returns a new verdict on it, if any.

        `touched` is the stage file's time of modification. Leave out time in which the script was
        stopped.
        """
        self._seconds += counted_seconds(elapsed_seconds)
        if touched != self._touched:
            self._end_pause(touched)
        limits = self._limits(stages)
        verdict = limits.verdict(self._seconds) if limits else ""
        if limits is None or verdict in ("", self._verdict):
            return None
        self._verdict = verdict
        age = format_age(self._seconds)
        if self._is_starting:
            what = f"it has not called `join` in {age}"
        else:
            what = f"one call has blocked all its Python threads for {age}"
        if verdict == "restart":
            advice = longer_advice(self._policy.has_run_ended)
            return Finding(verdict, f"hangs: {what}; {advice}")
        return Finding(verdict, f"may hang: {what}; {limits.outlook}")

    def _end_pause(self, touched: int) -> None:
        """Starts a new pause. The first one ends in `join`, which creates the stage file."""
        if self._is_starting:
            policy = self._policy
            policy.longest_start_seconds = max(policy.longest_start_seconds, self._seconds)
        self._is_starting = False
        self._touched = touched
        self._seconds = 0.0
        self._verdict = ""

    def _limits(self, stages: Counter[str]) -> HangLimits | None:
        """The limits for the present pause.

        None within `join`, whose waits have their own limits, and in a script's last lines.
        """
        if self._is_starting:
            return self._policy.start_limits()
        is_watch_over = stages["unwatched"] or stages["finished"]
        if stages["watched"] and not is_watch_over:
            return hang_limits(self._policy.hang_seconds, 0.0, may_be_work=True)
        return None
