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
        # A delay that may be real work gets a longer limit, unless the run is already over.
        is_overdue = has_example and self.has_run_ended
        return hang_limits(
            self.hang_seconds, self.longest_start_seconds, may_be_work=not is_overdue
        )


class Finding(NamedTuple):
    """What to do about a script, and the words for it."""

    verdict: Verdict
    text: str


class ScriptPauses:
    """Follows one start of a script. Pure: the caller passes what it has seen."""

    def __init__(self, policy: HangPolicy) -> None:
        self._policy = policy
        self._is_starting = True
        self._stage_mtime_ns = 0  # the stage file's time of modification, as last seen
        self._silent_seconds = 0.0  # since the script last touched that file
        self._verdict: Verdict = ""  # the last one in this silence

    def advance(
        self, stages: Counter[str], mtime_ns: int, elapsed_seconds: float
    ) -> Finding | None:
        """Adds the elapsed time to the script's silence, and says whether it now counts as a hang.

        A script shows that it is alive by touching the file with its `stages`; `mtime_ns` is that
        file's time of modification. Each verdict (first a warning, then a restart) is returned only
        once per silence. The caller leaves out time in which the script was stopped.
        """
        self._silent_seconds += counted_seconds(elapsed_seconds)
        if mtime_ns != self._stage_mtime_ns:
            self._note_sign_of_life(mtime_ns)
        limits = self._limits(stages)
        verdict = limits.verdict(self._silent_seconds) if limits else ""
        if limits is None or verdict in ("", self._verdict):
            return None
        self._verdict = verdict
        age = format_age(self._silent_seconds)
        if self._is_starting:
            what = f"it has not called `join` in {age}"
        else:
            what = f"one call has blocked all its Python threads for {age}"
        if verdict == "restart":
            advice = longer_advice(self._policy.has_run_ended)
            return Finding(verdict, f"hangs: {what}; {advice}")
        return Finding(verdict, f"may hang: {what}; {limits.outlook}")

    def _note_sign_of_life(self, mtime_ns: int) -> None:
        """Restarts the count of silent seconds, since the script has touched its stage file.

        Its first touch is in `decodiloco.join`, so the silence before it was its start-up time.
        """
        if self._is_starting:
            policy = self._policy
            policy.longest_start_seconds = max(policy.longest_start_seconds, self._silent_seconds)
        self._is_starting = False
        self._stage_mtime_ns = mtime_ns
        self._silent_seconds = 0.0
        self._verdict = ""

    def _limits(self, stages: Counter[str]) -> HangLimits | None:
        """How long the script may stay silent at present; None if there is no limit.

        `stages` are the milestones that it has reported. It promises to touch its stage file only
        from "watched" to "unwatched" or "finished". That leaves out `join`, whose waits have their
        own limits, and the script's lines after the training.
        """
        if self._is_starting:
            return self._policy.start_limits()
        is_watch_over = stages["unwatched"] or stages["finished"]
        if stages["watched"] and not is_watch_over:
            return hang_limits(self._policy.hang_seconds, longest_seconds=0.0, may_be_work=True)
        return None
